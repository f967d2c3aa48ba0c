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

/// A message from the background data fetcher to the terminal UI.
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
    /// An operation that the user requested has succeeded.
    Done(String),
    /// An operation that the user requested has succeeded with warnings.
    Warned(String),
    Failed(String),
    /// Why data is currently unavailable.
    Missing(String),
}

/// The data that the background fetcher must load for the current screen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subscription {
    pub view: View,
    pub text: Option<(TextViewKind, Object)>,
    /// The number of text views opened so far, so that reopening one reloads it.
    pub opened: u64,
}

/// A side effect that a key press requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Quit,
    Shell(Object),
    Change(Change),
}

/// The state of one list view.
#[derive(Debug)]
pub(super) struct Page {
    pub view: View,
    /// The parent object that the list is restricted to.
    pub parent: Option<Object>,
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

/// The complete state that the terminal UI renders.
#[derive(Debug)]
pub(super) struct Model {
    pub scope: Scope,
    pub allows_changes: bool,
    pub page: Page,
    /// The parent pages that Esc returns to.
    parent_pages: Vec<Page>,
    pub text: Option<Text>,
    /// The number of text views opened so far.
    opened: u64,
    pub prompt: Prompt,
    /// A result or error message.
    pub notice: Option<(Tone, String)>,
    /// Why the data shown may be stale.
    pub missing: Option<String>,
    /// The window height in lines.
    height: usize,
    snapshot: Snapshot,
}

impl Page {
    fn new(view: View, parent: Option<Object>) -> Self {
        Self { view, parent, filter: String::new(), chosen: 0, rows: Vec::new() }
    }

    /// The rows that match the filter.
    pub(super) fn visible_rows(&self) -> Vec<&Row> {
        let matches_filter = |row: &&Row| row.cells.iter().any(|cell| contains_ignoring_case(cell, &self.filter));
        self.rows.iter().filter(matches_filter).collect()
    }

    fn selected_object(&self) -> Option<Object> {
        let row = *self.visible_rows().get(self.chosen)?;
        Some(Object { view: self.view, id: row.id.clone(), name: row.name.clone() })
    }

    /// Applies `change`, keeping the same row selected.
    fn preserve_selection(&mut self, change: impl FnOnce(&mut Self)) {
        let selected_id = self.selected_object().map(|object| object.id);
        change(self);
        let visible_rows = self.visible_rows();
        let new_index = visible_rows.iter().position(|row| Some(&row.id) == selected_id.as_ref());
        self.chosen = new_index.unwrap_or(self.chosen.min(visible_rows.len().saturating_sub(1)));
    }
}

impl Model {
    pub(super) fn new(scope: Scope, allows_changes: bool) -> Self {
        let first_view = scope.tab_views().first().copied().unwrap_or(View::Events);
        Self {
            scope,
            allows_changes,
            page: Page::new(first_view, None),
            parent_pages: Vec::new(),
            text: None,
            opened: 0,
            prompt: Prompt::Nothing,
            notice: None,
            missing: None,
            height: 0,
            snapshot: Snapshot::default(),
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

    /// The text after the list's name in the title: the state of its parent service, or else the number of problems.
    pub(super) fn title_remark(&self) -> String {
        match &self.page.parent {
            Some(parent) => self.snapshot.problems.describe_service(&parent.id),
            None if self.page.view == View::Problems => self.snapshot.problems.list_remark().to_owned(),
            None => self.snapshot.problems.headline(),
        }
    }

    /// Applies updates. Rows are rebuilt once per batch, as there may be thousands.
    pub(super) fn apply_updates(&mut self, update: impl IntoIterator<Item = FeedUpdate>) {
        let mut data_changed = false;
        for update in update {
            data_changed |= self.apply_update(update);
        }
        if data_changed {
            self.rebuild_rows();
        }
    }

    /// Applies one update, and returns whether the rows may have changed.
    fn apply_update(&mut self, update: FeedUpdate) -> bool {
        match update {
            FeedUpdate::Swarm(overview) => self.snapshot.apply_overview(overview),
            FeedUpdate::Containers(containers) => self.snapshot.set_containers(containers),
            FeedUpdate::Images(images) => self.snapshot.set_images(images),
            FeedUpdate::Volumes(volumes) => self.snapshot.set_volumes(volumes),
            FeedUpdate::Networks(networks) => self.snapshot.set_networks(networks),
            FeedUpdate::Usages(usages) => self.snapshot.set_usages(usages),
            FeedUpdate::Events(events) => self.snapshot.add_events(&events),
            FeedUpdate::Problems(problems) => {
                self.snapshot.problems = problems;
                return true;
            }
            FeedUpdate::Lines(view_number, lines) => {
                if let Some(text_view) = self.text.as_mut().filter(|_| view_number == self.opened) {
                    text_view.append_lines(lines);
                }
                return false;
            }
            FeedUpdate::Done(description) => {
                self.notice = Some((Tone::Usual, description));
                return false;
            }
            FeedUpdate::Warned(message) => {
                self.notice = Some((Tone::Busy, message));
                return false;
            }
            FeedUpdate::Failed(description) => {
                self.notice = Some((Tone::Bad, description));
                return false;
            }
            FeedUpdate::Missing(description) => {
                self.missing = Some(description);
                return false;
            }
        }
        self.missing = None;
        true
    }

    /// Rebuilds the rows from the current state.
    fn rebuild_rows(&mut self) {
        let rows = self.snapshot.rows_for_view(self.page.view, self.page.parent.as_ref());
        self.page.preserve_selection(|page| page.rows = rows);
    }

    /// Handles a key press.
    pub(super) fn handle_key_press(&mut self, key: Key) -> Option<Action> {
        if key == Key::Ctrl('c') {
            return Some(Action::Quit);
        }
        self.notice = None;
        match std::mem::take(&mut self.prompt) {
            Prompt::Nothing if self.text.is_some() => self.handle_text_key(key),
            Prompt::Nothing => return self.handle_list_key(key),
            Prompt::Help => {}
            Prompt::Filter => self.handle_filter_key(key),
            Prompt::Count(service_to_scale, input) => self.handle_count_key(service_to_scale, input, key),
            Prompt::Sure(change) if matches!(key, Key::Char('y' | 'Y')) => return Some(Action::Change(change)),
            Prompt::Sure(_) => self.notice = Some((Tone::Usual, "nothing was changed".to_owned())),
        }
        None
    }

    fn handle_list_key(&mut self, key: Key) -> Option<Action> {
        let count = self.page.visible_rows().len();
        if let Some(selected_index) =
            line_for_navigation_key(key, self.page.chosen, self.height.saturating_sub(LIST_CHROME_LINES), count)
        {
            self.page.chosen = selected_index;
            return None;
        }
        match key {
            Key::Char('q') => return Some(Action::Quit),
            Key::Char('?') => self.prompt = Prompt::Help,
            Key::Char('/') => self.prompt = Prompt::Filter,
            Key::Escape if !self.page.filter.is_empty() => self.page.preserve_selection(|page| page.filter.clear()),
            Key::Escape => {
                if let Some(parent_page) = self.parent_pages.pop() {
                    self.page = parent_page;
                    self.rebuild_rows();
                }
            }
            Key::Tab | Key::Right => self.cycle_tab(1),
            Key::BackTab | Key::Left => self.cycle_tab(self.scope.tab_views().len().saturating_sub(1)),
            Key::Char(digit @ '1'..='9') => {
                let index = digit.to_digit(10).and_then(|number| usize::try_from(number).ok()).unwrap_or_default();
                self.show_tab(index.saturating_sub(1));
            }
            Key::Enter => self.open_selected_row(),
            Key::Char('i') => self.open_text_view(TextViewKind::Inspect),
            Key::Char('l') => self.open_text_view(TextViewKind::Logs),
            Key::Char('s') if self.page.view.has_processes() && !self.allows_changes => self.show_read_only_notice(),
            Key::Char('s') if self.page.view.has_processes() => return self.page.selected_object().map(Action::Shell),
            Key::Char(letter) => self.request_change(letter),
            _ => {}
        }
        None
    }

    /// Moves `offset` tabs forward, wrapping around.
    fn cycle_tab(&mut self, offset: usize) {
        let views = self.scope.tab_views();
        let root_view = self.parent_pages.first().map_or(self.page.view, |page| page.view);
        let tab_index = views.iter().position(|view| *view == root_view).unwrap_or_default();
        self.show_tab((tab_index + offset) % views.len().max(1));
    }

    fn show_tab(&mut self, index: usize) {
        if let Some(view) = self.scope.tab_views().get(index) {
            self.parent_pages.clear();
            self.page = Page::new(*view, None);
            self.rebuild_rows();
        }
    }

    fn open_selected_row(&mut self) {
        let (child_view, object) = (self.page.view.child_view(), self.page.selected_object());
        // Only swarm networks have services to list.
        let is_swarm_network = self.page.view == View::Networks && self.scope == Scope::Swarm;
        match (child_view.or(is_swarm_network.then_some(View::Services)), object) {
            (Some(view), Some(object)) => {
                let parent_page = std::mem::replace(&mut self.page, Page::new(view, Some(object)));
                self.parent_pages.push(parent_page);
                self.rebuild_rows();
            }
            (None, Some(object)) if object.view == View::Problems => {
                self.notice = self.snapshot.problems.explain(&object.id).map(|text| (Tone::Usual, text));
            }
            _ => self.open_text_view(TextViewKind::Inspect),
        }
    }

    fn open_text_view(&mut self, view_kind: TextViewKind) {
        let is_supported = match view_kind {
            TextViewKind::Logs => self.page.view.has_processes(),
            // Stacks, events and problems have no inspect output.
            TextViewKind::Inspect => !matches!(self.page.view, View::Stacks | View::Events | View::Problems),
        };
        self.text = self.page.selected_object().filter(|_| is_supported).map(|object| Text::new(view_kind, object));
        self.opened += 1;
    }

    fn show_read_only_notice(&mut self) {
        self.notice = Some((
            Tone::Busy,
            "read-only: start 'skep ui --allow-changes' to change things or open a shell".to_owned(),
        ));
    }

    fn request_change(&mut self, letter: char) {
        let key_binding = change::operation_key_bindings(self.page.view).iter().find(|(key, _)| *key == letter);
        let (Some((_, operation)), Some(object)) = (key_binding, self.page.selected_object()) else { return };
        self.prompt = match operation {
            _ if !self.allows_changes => {
                self.show_read_only_notice();
                Prompt::Nothing
            }
            Operation::Scale(_) => Prompt::Count(object, String::new()),
            operation => Prompt::Sure(Change { operation: *operation, object }),
        };
    }

    fn handle_count_key(&mut self, object: Object, mut input: String, key: Key) {
        self.prompt = match (key, input.parse::<u64>()) {
            (Key::Escape, _) => Prompt::Nothing,
            (Key::Enter, Ok(replicas)) => Prompt::Sure(Change { operation: Operation::Scale(replicas), object }),
            (Key::Char(digit @ '0'..='9'), _) => {
                input.push(digit);
                Prompt::Count(object, input)
            }
            (Key::Backspace, _) => {
                input.pop();
                Prompt::Count(object, input)
            }
            _ => Prompt::Count(object, input),
        };
    }

    fn handle_filter_key(&mut self, key: Key) {
        if key != Key::Enter && key != Key::Escape {
            self.prompt = Prompt::Filter;
        }
        let edit_filter = |filter: &mut String| match key {
            Key::Char(character) => filter.push(character),
            Key::Backspace => {
                filter.pop();
            }
            Key::Escape => filter.clear(),
            _ => {}
        };
        match &mut self.text {
            Some(text) => edit_filter(&mut text.filter),
            None => self.page.preserve_selection(|page| edit_filter(&mut page.filter)),
        }
    }

    fn handle_text_key(&mut self, key: Key) {
        let height = self.height.saturating_sub(2);
        let Some(text) = &mut self.text else { return };
        let count = text.visible_lines().len();
        let max_top = count.saturating_sub(height);
        if let Some(target_line) =
            line_for_navigation_key(key, text.first_visible_line(count, height), height, max_top + 1)
        {
            text.scroll_to(target_line, count, height);
            return;
        }
        match key {
            Key::Escape if !text.filter.is_empty() => text.filter.clear(),
            Key::Escape | Key::Char('q') => self.text = None,
            Key::Char('/') => self.prompt = Prompt::Filter,
            Key::Char('?') => self.prompt = Prompt::Help,
            Key::Right => text.scroll_x += SCROLL_STEP,
            Key::Left => text.scroll_x = text.scroll_x.saturating_sub(SCROLL_STEP),
            _ => {}
        }
    }
}

/// The line that a navigation key moves to, among `count` lines of which `height` are visible.
fn line_for_navigation_key(key: Key, current_line: usize, height: usize, count: usize) -> Option<usize> {
    let target_line = match key {
        Key::Up | Key::Char('k') => current_line.saturating_sub(1),
        Key::Down | Key::Char('j') => current_line.saturating_add(1),
        Key::PageUp | Key::Ctrl('b') => current_line.saturating_sub(height),
        Key::PageDown | Key::Ctrl('f') | Key::Char(' ') => current_line.saturating_add(height),
        Key::Home | Key::Char('g') => 0,
        Key::End | Key::Char('G') => count,
        _ => return None,
    };
    Some(target_line.min(count.saturating_sub(1)))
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
    fn ui_selection_follows_its_row_when_other_rows_are_removed() {
        let mut model = swarm(false);
        press(&mut model, "j");
        assert_eq!(chosen(&model), "db");
        let removed = vec!["id-api".to_owned()];
        model.apply_updates([FeedUpdate::Swarm(Overview { changes: true, gone: removed, ..Overview::default() })]);
        assert_eq!((chosen(&model).as_str(), model.page.chosen), ("db", 0));
        press(&mut model, "G");
        let removed = vec!["id-web".to_owned()];
        model.apply_updates([FeedUpdate::Swarm(Overview { changes: true, gone: removed, ..Overview::default() })]);
        assert_eq!(chosen(&model), "db", "the last one that is left");
    }

    #[test]
    fn ui_enter_opens_child_view_and_escape_returns() {
        let mut model = swarm(false);
        press(&mut model, "G\n");
        assert_eq!((model.page.view, chosen(&model).as_str()), (View::Tasks, "web.1"));
        press(&mut model, "l");
        let subscribed = model.subscription().text.unwrap();
        assert_eq!((subscribed.0, subscribed.1.id.as_str()), (TextViewKind::Logs, "t1"));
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
    fn ui_filter_narrows_rows_and_escape_clears_it() {
        let mut model = swarm(false);
        press(&mut model, "/wEb\n");
        assert_eq!((model.page.visible_rows().len(), chosen(&model).as_str()), (1, "web"));
        press(&mut model, "\u{1b}");
        assert_eq!((model.page.visible_rows().len(), chosen(&model).as_str()), (3, "web"));
    }

    #[test]
    fn ui_changes_require_allow_changes_and_confirmation() {
        let mut model = swarm(false);
        assert_eq!(press(&mut model, "x"), None);
        assert_eq!(model.prompt, Prompt::Nothing);
        assert!(model.notice.as_ref().unwrap().1.contains("--allow-changes"));
        let mut model = swarm(true);
        assert_eq!(press(&mut model, "xn"), None);
        assert!(
            matches!(press(&mut model, "xy"), Some(Action::Change(change)) if change.describe() == "remove service api")
        );
        assert_eq!(press(&mut model, "c12x\n"), None, "it is asked for");
        let Some(Action::Change(change)) = press(&mut model, "y") else { panic!("{model:?}") };
        assert_eq!((change.operation, change.describe().as_str()), (Operation::Scale(12), "scale service api to 12"));
        assert_eq!(press(&mut model, "c\ny\u{1b}"), None, "no number is none");
    }

    #[test]
    fn ui_discards_late_lines_of_a_closed_log_view() {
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
