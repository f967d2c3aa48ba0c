//! The terminal UI's state and key handling. Pure: it only describes what to fetch or do.

use skep_engine::docker::container::Summary;
use skep_engine::docker::event::Message;
use skep_engine::docker::image::Summary as Image;
use skep_engine::docker::network::Network;
use skep_engine::docker::volume::Volume;
use skep_engine::swarm::overview::Overview;

use super::change::{self, Change, Operation};
use super::problems::Problems;
use super::snapshot::{Snapshot, Usages};
use super::view::{Object, Row, Scope, Text, TextViewKind, Tone, View, contains_ignoring_case};
use crate::terminal::Key;

/// Lines not available to a list's rows: tabs, title, headers and status line.
pub(super) const LIST_CHROME_LINES: usize = 4;
/// Horizontal scroll step, in characters.
const SCROLL_STEP: usize = 20;

/// An update from the feed.
#[derive(Debug)]
pub(super) enum FeedUpdate {
    Swarm(Overview),
    Problems(Problems),
    Containers(Vec<Summary>),
    Images(Vec<Image>),
    Volumes(Vec<Volume>),
    /// This host's networks.
    Networks(Vec<Network>),
    Usages(Usages),
    Events(Vec<Message>),
    /// More lines for the text view with this sequence number.
    Lines(u64, Vec<String>),
    /// A change succeeded.
    Done(String),
    /// A change succeeded with warnings.
    Warned(String),
    Failed(String),
    /// Why data is currently unavailable.
    Missing(String),
}

/// The data that the feed must fetch for the current screen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subscription {
    pub view: View,
    pub text: Option<(TextViewKind, Object)>,
    /// The number of text views opened so far, so that reopening one reloads it.
    pub opened: u64,
}

/// A side effect that a key requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Quit,
    Shell(Object),
    Change(Change),
}

/// A list on the screen.
#[derive(Debug)]
pub(super) struct Page {
    pub view: View,
    /// The parent object that the list is restricted to.
    pub within: Option<Object>,
    /// Show only rows that contain this text.
    pub filter: String,
    /// The index of the selected row among the visible ones.
    pub chosen: usize,
    rows: Vec<Row>,
}

/// The active prompt, which receives the next key instead of the list or text.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Prompt {
    #[default]
    Nothing,
    Filter,
    /// The replica count for a service, as typed so far.
    Count(Object, String),
    Sure(Change),
    Help,
}

/// Everything that is to be drawn.
#[derive(Debug)]
pub(super) struct Model {
    pub place: Scope,
    pub allows_changes: bool,
    pub page: Page,
    /// The parent pages that Esc returns to.
    above: Vec<Page>,
    pub text: Option<Text>,
    /// The number of text views opened so far.
    opened: u64,
    pub asked: Prompt,
    /// A result or error message.
    pub notice: Option<(Tone, String)>,
    /// Why the data shown may be stale.
    pub missing: Option<String>,
    /// The window height in lines.
    height: usize,
    seen: Snapshot,
}

impl Page {
    fn new(view: View, within: Option<Object>) -> Self {
        Self { view, within, filter: String::new(), chosen: 0, rows: Vec::new() }
    }

    /// The rows that match the filter.
    pub(super) fn visible_rows(&self) -> Vec<&Row> {
        let has_it = |row: &&Row| row.cells.iter().any(|cell| contains_ignoring_case(cell, &self.filter));
        self.rows.iter().filter(has_it).collect()
    }

    fn selected_object(&self) -> Option<Object> {
        let row = *self.visible_rows().get(self.chosen)?;
        Some(Object { view: self.view, id: row.id.clone(), name: row.name.clone() })
    }

    /// Applies `change`, keeping the same row selected.
    fn preserve_selection(&mut self, change: impl FnOnce(&mut Self)) {
        let chosen = self.selected_object().map(|object| object.id);
        change(self);
        let shown = self.visible_rows();
        let same = shown.iter().position(|row| Some(&row.id) == chosen.as_ref());
        self.chosen = same.unwrap_or(self.chosen.min(shown.len().saturating_sub(1)));
    }
}

impl Model {
    pub(super) fn new(place: Scope, allows_changes: bool) -> Self {
        let first = place.tab_views().first().copied().unwrap_or(View::Events);
        Self {
            place,
            allows_changes,
            page: Page::new(first, None),
            above: Vec::new(),
            text: None,
            opened: 0,
            asked: Prompt::Nothing,
            notice: None,
            missing: None,
            height: 0,
            seen: Snapshot::default(),
        }
    }

    /// Sets the window height.
    pub(super) fn set_window_height(&mut self, height: usize) {
        self.height = height;
    }

    /// The data that the current screen needs.
    pub(super) fn subscription(&self) -> Subscription {
        let text = self.text.as_ref().map(|text| (text.topic, text.object.clone()));
        Subscription { view: self.page.view, text, opened: self.opened }
    }

    /// What the title says besides the list's name: the state of its parent service, or else how many problems there are.
    pub(super) fn title_remark(&self) -> String {
        match &self.page.within {
            Some(parent) => self.seen.problems.describe_service(&parent.id),
            None if self.page.view == View::Problems => self.seen.problems.list_remark().to_owned(),
            None => self.seen.problems.headline(),
        }
    }

    /// Applies updates. Rows are rebuilt once per batch, as there may be thousands.
    pub(super) fn apply_updates(&mut self, news: impl IntoIterator<Item = FeedUpdate>) {
        let mut is_other = false;
        for news in news {
            is_other |= self.apply_update(news);
        }
        if is_other {
            self.rebuild_rows();
        }
    }

    /// Applies one update, and returns whether the rows may have changed.
    fn apply_update(&mut self, news: FeedUpdate) -> bool {
        match news {
            FeedUpdate::Swarm(overview) => self.seen.apply_overview(overview),
            FeedUpdate::Containers(containers) => self.seen.set_containers(containers),
            FeedUpdate::Images(images) => self.seen.set_images(images),
            FeedUpdate::Volumes(volumes) => self.seen.set_volumes(volumes),
            FeedUpdate::Networks(networks) => self.seen.set_networks(networks),
            FeedUpdate::Usages(usages) => self.seen.set_usages(usages),
            FeedUpdate::Events(events) => self.seen.add_events(&events),
            FeedUpdate::Problems(problems) => {
                self.seen.problems = problems;
                return true;
            }
            FeedUpdate::Lines(opened, lines) => {
                if let Some(text) = self.text.as_mut().filter(|_| opened == self.opened) {
                    text.append_lines(lines);
                }
                return false;
            }
            FeedUpdate::Done(said) => {
                self.notice = Some((Tone::Usual, said));
                return false;
            }
            FeedUpdate::Warned(message) => {
                self.notice = Some((Tone::Busy, message));
                return false;
            }
            FeedUpdate::Failed(said) => {
                self.notice = Some((Tone::Bad, said));
                return false;
            }
            FeedUpdate::Missing(said) => {
                self.missing = Some(said);
                return false;
            }
        }
        self.missing = None;
        true
    }

    /// Rebuilds the rows from the current state.
    fn rebuild_rows(&mut self) {
        let rows = self.seen.rows_for_view(self.page.view, self.page.within.as_ref());
        self.page.preserve_selection(|page| page.rows = rows);
    }

    /// Handles a key press.
    pub(super) fn handle_key_press(&mut self, key: Key) -> Option<Action> {
        if key == Key::Ctrl('c') {
            return Some(Action::Quit);
        }
        self.notice = None;
        match std::mem::take(&mut self.asked) {
            Prompt::Nothing if self.text.is_some() => self.handle_text_key(key),
            Prompt::Nothing => return self.handle_list_key(key),
            Prompt::Help => {}
            Prompt::Filter => self.handle_filter_key(key),
            Prompt::Count(object, typed) => self.handle_count_key(object, typed, key),
            Prompt::Sure(change) if matches!(key, Key::Char('y' | 'Y')) => return Some(Action::Change(change)),
            Prompt::Sure(_) => self.notice = Some((Tone::Usual, "nothing was changed".to_owned())),
        }
        None
    }

    fn handle_list_key(&mut self, key: Key) -> Option<Action> {
        let count = self.page.visible_rows().len();
        if let Some(chosen) =
            line_for_navigation_key(key, self.page.chosen, self.height.saturating_sub(LIST_CHROME_LINES), count)
        {
            self.page.chosen = chosen;
            return None;
        }
        match key {
            Key::Char('q') => return Some(Action::Quit),
            Key::Char('?') => self.asked = Prompt::Help,
            Key::Char('/') => self.asked = Prompt::Filter,
            Key::Escape if !self.page.filter.is_empty() => self.page.preserve_selection(|page| page.filter.clear()),
            Key::Escape => {
                if let Some(above) = self.above.pop() {
                    self.page = above;
                    self.rebuild_rows();
                }
            }
            Key::Tab | Key::Right => self.cycle_tab(1),
            Key::BackTab | Key::Left => self.cycle_tab(self.place.tab_views().len().saturating_sub(1)),
            Key::Char(digit @ '1'..='9') => {
                let index = digit.to_digit(10).and_then(|number| usize::try_from(number).ok()).unwrap_or_default();
                self.show_tab(index.saturating_sub(1));
            }
            Key::Enter => self.open_selected_row(),
            Key::Char('i') => self.open_text_view(TextViewKind::Inspect),
            Key::Char('l') => self.open_text_view(TextViewKind::Logs),
            Key::Char('s') if self.page.view.has_processes() && !self.allows_changes => self.show_read_only_notice(),
            Key::Char('s') if self.page.view.has_processes() => return self.page.selected_object().map(Action::Shell),
            Key::Char(letter) => self.ask_for_change(letter),
            _ => {}
        }
        None
    }

    /// Moves `by` tabs forward, wrapping around.
    fn cycle_tab(&mut self, by: usize) {
        let views = self.place.tab_views();
        let top = self.above.first().map_or(self.page.view, |page| page.view);
        let at = views.iter().position(|view| *view == top).unwrap_or_default();
        self.show_tab((at + by) % views.len().max(1));
    }

    fn show_tab(&mut self, index: usize) {
        if let Some(view) = self.place.tab_views().get(index) {
            self.above.clear();
            self.page = Page::new(*view, None);
            self.rebuild_rows();
        }
    }

    fn open_selected_row(&mut self) {
        let (below, object) = (self.page.view.child_view(), self.page.selected_object());
        // Of the networks only the swarm's have services.
        let of_network = self.page.view == View::Networks && self.place == Scope::Swarm;
        match (below.or(of_network.then_some(View::Services)), object) {
            (Some(view), Some(object)) => {
                let above = std::mem::replace(&mut self.page, Page::new(view, Some(object)));
                self.above.push(above);
                self.rebuild_rows();
            }
            (None, Some(object)) if object.view == View::Problems => {
                self.notice = self.seen.problems.explain(&object.id).map(|text| (Tone::Usual, text));
            }
            _ => self.open_text_view(TextViewKind::Inspect),
        }
    }

    fn open_text_view(&mut self, topic: TextViewKind) {
        let can_be = match topic {
            TextViewKind::Logs => self.page.view.has_processes(),
            // These have nothing to inspect.
            TextViewKind::Inspect => !matches!(self.page.view, View::Stacks | View::Events | View::Problems),
        };
        self.text = self.page.selected_object().filter(|_| can_be).map(|object| Text::new(topic, object));
        self.opened += 1;
    }

    fn show_read_only_notice(&mut self) {
        self.notice = Some((
            Tone::Busy,
            "read-only: start 'skep ui --allow-changes' to change things or open a shell".to_owned(),
        ));
    }

    fn ask_for_change(&mut self, letter: char) {
        let meant = change::operation_key_bindings(self.page.view).iter().find(|(key, _)| *key == letter);
        let (Some((_, deed)), Some(object)) = (meant, self.page.selected_object()) else { return };
        self.asked = match deed {
            _ if !self.allows_changes => {
                self.show_read_only_notice();
                Prompt::Nothing
            }
            Operation::Scale(_) => Prompt::Count(object, String::new()),
            deed => Prompt::Sure(Change { deed: *deed, object }),
        };
    }

    fn handle_count_key(&mut self, object: Object, mut typed: String, key: Key) {
        self.asked = match (key, typed.parse::<u64>()) {
            (Key::Escape, _) => Prompt::Nothing,
            (Key::Enter, Ok(replicas)) => Prompt::Sure(Change { deed: Operation::Scale(replicas), object }),
            (Key::Char(digit @ '0'..='9'), _) => {
                typed.push(digit);
                Prompt::Count(object, typed)
            }
            (Key::Backspace, _) => {
                typed.pop();
                Prompt::Count(object, typed)
            }
            _ => Prompt::Count(object, typed),
        };
    }

    fn handle_filter_key(&mut self, key: Key) {
        if key != Key::Enter && key != Key::Escape {
            self.asked = Prompt::Filter;
        }
        let type_into = |filter: &mut String| match key {
            Key::Char(character) => filter.push(character),
            Key::Backspace => {
                filter.pop();
            }
            Key::Escape => filter.clear(),
            _ => {}
        };
        match &mut self.text {
            Some(text) => type_into(&mut text.filter),
            None => self.page.preserve_selection(|page| type_into(&mut page.filter)),
        }
    }

    fn handle_text_key(&mut self, key: Key) {
        let height = self.height.saturating_sub(2);
        let Some(text) = &mut self.text else { return };
        let count = text.visible_lines().len();
        let last = count.saturating_sub(height);
        if let Some(to) = line_for_navigation_key(key, text.first_visible_line(count, height), height, last + 1) {
            text.scroll_to(to, count, height);
            return;
        }
        match key {
            Key::Escape if !text.filter.is_empty() => text.filter.clear(),
            Key::Escape | Key::Char('q') => self.text = None,
            Key::Char('/') => self.asked = Prompt::Filter,
            Key::Char('?') => self.asked = Prompt::Help,
            Key::Right => text.left += SCROLL_STEP,
            Key::Left => text.left = text.left.saturating_sub(SCROLL_STEP),
            _ => {}
        }
    }
}

/// The line that a navigation key moves to, among `count` lines of which `height` are visible.
fn line_for_navigation_key(key: Key, from: usize, height: usize, count: usize) -> Option<usize> {
    let to = match key {
        Key::Up | Key::Char('k') => from.saturating_sub(1),
        Key::Down | Key::Char('j') => from.saturating_add(1),
        Key::PageUp | Key::Ctrl('b') => from.saturating_sub(height),
        Key::PageDown | Key::Ctrl('f') | Key::Char(' ') => from.saturating_add(height),
        Key::Home | Key::Char('g') => 0,
        Key::End | Key::Char('G') => count,
        _ => return None,
    };
    Some(to.min(count.saturating_sub(1)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
pub(super) mod tests {
    use skep_engine::swarm::overview::{ServiceLine, TaskLine};

    use super::*;

    /// A swarm with the services `api`, `db` and `web`, which has one task.
    pub(in super::super) fn swarm(allows_changes: bool) -> Model {
        let mut model = Model::new(Scope::Swarm, allows_changes);
        model.set_window_height(24);
        let service = |name: &str| {
            let (id, name) = (format!("id-{name}"), name.to_owned());
            let image = "nginx:1.27".to_owned();
            ServiceLine { id, name, image, mode: "replicated", replicas: Some(1), ..ServiceLine::default() }
        };
        let (id, service_id) = ("t1".to_owned(), "id-web".to_owned());
        let task = TaskLine { id, service: service_id, slot: 1, state: "running", ..TaskLine::default() };
        model.apply_updates([FeedUpdate::Swarm(Overview {
            services: ["web", "api", "db"].map(service).into(),
            tasks: vec![TaskLine { desired: "running", ..task }],
            ..Overview::default()
        })]);
        model
    }

    pub(in super::super) fn press(model: &mut Model, keys: &str) -> Option<Action> {
        let key = |character| match character {
            '\n' => Key::Enter,
            '\u{1b}' => Key::Escape,
            character => Key::Char(character),
        };
        keys.chars().fold(None, |_, character| model.handle_key_press(key(character)))
    }

    fn chosen(model: &Model) -> String {
        model.page.selected_object().map(|object| object.name).unwrap_or_default()
    }

    #[test]
    fn who_has_chosen_a_row_stays_with_it() {
        let mut model = swarm(false);
        press(&mut model, "j");
        assert_eq!(chosen(&model), "db");
        let gone = vec!["id-api".to_owned()];
        model.apply_updates([FeedUpdate::Swarm(Overview { changes: true, gone, ..Overview::default() })]);
        assert_eq!((chosen(&model).as_str(), model.page.chosen), ("db", 0));
        press(&mut model, "G");
        let gone = vec!["id-web".to_owned()];
        model.apply_updates([FeedUpdate::Swarm(Overview { changes: true, gone, ..Overview::default() })]);
        assert_eq!(chosen(&model), "db", "the last one that is left");
    }

    #[test]
    fn keys_lead_in_and_back() {
        let mut model = swarm(false);
        press(&mut model, "G\n");
        assert_eq!((model.page.view, chosen(&model).as_str()), (View::Tasks, "web.1"));
        press(&mut model, "l");
        let wanted = model.subscription().text.unwrap();
        assert_eq!((wanted.0, wanted.1.id.as_str()), (TextViewKind::Logs, "t1"));
        press(&mut model, "\u{1b}\u{1b}");
        assert_eq!((model.page.view, chosen(&model).as_str()), (View::Services, "web"));
        press(&mut model, "3");
        assert_eq!((model.subscription().view, model.subscription().text), (View::Nodes, None));
        model.handle_key_press(Key::BackTab);
        assert_eq!(model.page.view, View::Tasks);
        model.allows_changes = false;
        assert_eq!(press(&mut model, "s"), None);
        model.allows_changes = true;
        assert!(matches!(press(&mut model, "s"), Some(Action::Shell(task)) if task.id == "t1"));
        assert_eq!(press(&mut model, "q"), Some(Action::Quit));
    }

    #[test]
    fn a_filter_is_typed_and_cleared() {
        let mut model = swarm(false);
        press(&mut model, "/wEb\n");
        assert_eq!((model.page.visible_rows().len(), chosen(&model).as_str()), (1, "web"));
        press(&mut model, "\u{1b}");
        assert_eq!((model.page.visible_rows().len(), chosen(&model).as_str()), (3, "web"));
    }

    #[test]
    fn nothing_changes_unless_it_is_allowed_and_confirmed() {
        let mut model = swarm(false);
        assert_eq!(press(&mut model, "x"), None);
        assert_eq!(model.asked, Prompt::Nothing);
        assert!(model.notice.as_ref().unwrap().1.contains("--allow-changes"));
        let mut model = swarm(true);
        assert_eq!(press(&mut model, "xn"), None);
        assert!(
            matches!(press(&mut model, "xy"), Some(Action::Change(change)) if change.describe() == "remove service api")
        );
        assert_eq!(press(&mut model, "c12x\n"), None, "it is asked for");
        let Some(Action::Change(change)) = press(&mut model, "y") else { panic!("{model:?}") };
        assert_eq!((change.deed, change.describe().as_str()), (Operation::Scale(12), "scale service api to 12"));
        assert_eq!(press(&mut model, "c\ny\u{1b}"), None, "no number is none");
    }

    #[test]
    fn lines_of_a_text_that_was_left_are_not_shown() {
        let mut model = swarm(false);
        press(&mut model, "l");
        let before = model.subscription();
        press(&mut model, "ql");
        assert_ne!(model.subscription(), before, "the same log is read anew");
        model.apply_updates([FeedUpdate::Lines(before.opened, vec!["late".to_owned()])]);
        assert!(model.text.as_ref().unwrap().visible_lines().is_empty());
        model.apply_updates([FeedUpdate::Lines(model.subscription().opened, vec!["in time".to_owned()])]);
        assert_eq!(model.text.as_ref().unwrap().visible_lines(), ["in time"]);
    }
}
