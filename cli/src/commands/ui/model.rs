//! The terminal UI's state and key handling. Pure: it only describes what to fetch or do.

use skep_engine::docker::container::Summary;
use skep_engine::docker::event::Message;
use skep_engine::docker::image::Summary as Image;
use skep_engine::docker::network::Network;
use skep_engine::docker::volume::Volume;
use skep_engine::swarm::overview::Overview;

use super::change::{self, Change, Deed};
use super::snapshot::{Seen, Usages};
use super::view::{Object, Place, Row, Text, Tone, Topic, View, matches};
use crate::terminal::Key;

/// Lines not available to a list's rows: tabs, title, headers and status line.
pub(super) const AROUND_LIST: usize = 4;
/// Horizontal scroll step, in characters.
const ASIDE: usize = 20;

/// An update from the feed.
#[derive(Debug)]
pub(super) enum News {
    Swarm(Overview),
    Containers(Vec<Summary>),
    Images(Vec<Image>),
    Volumes(Vec<Volume>),
    /// Of this machine.
    Networks(Vec<Network>),
    Usages(Usages),
    Events(Vec<Message>),
    /// More lines for the text view with this sequence number.
    Lines(u64, Vec<String>),
    /// A change succeeded.
    Done(String),
    Failed(String),
    /// Why data is currently unavailable.
    Missing(String),
}

/// The data that the feed must fetch for the current screen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wanted {
    pub view: View,
    pub text: Option<(Topic, Object)>,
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
    /// Only rows with this in them.
    pub filter: String,
    /// The index of the selected row among the visible ones.
    pub chosen: usize,
    rows: Vec<Row>,
}

/// The active prompt, which receives the next key instead of the list or text.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Asked {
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
    pub place: Place,
    pub allows_changes: bool,
    pub page: Page,
    /// The parent pages that Esc returns to.
    above: Vec<Page>,
    pub text: Option<Text>,
    /// The number of text views opened so far.
    opened: u64,
    pub asked: Asked,
    /// What was done, or what went wrong.
    pub notice: Option<(Tone, String)>,
    /// Why the data shown may be stale.
    pub missing: Option<String>,
    /// Lines of the window.
    height: usize,
    seen: Seen,
}

impl Page {
    fn new(view: View, within: Option<Object>) -> Self {
        Self { view, within, filter: String::new(), chosen: 0, rows: Vec::new() }
    }

    /// The rows that match the filter.
    pub(super) fn shown(&self) -> Vec<&Row> {
        let has_it = |row: &&Row| row.cells.iter().any(|cell| matches(cell, &self.filter));
        self.rows.iter().filter(has_it).collect()
    }

    fn object(&self) -> Option<Object> {
        let row = *self.shown().get(self.chosen)?;
        Some(Object { view: self.view, id: row.id.clone(), name: row.name.clone() })
    }

    /// Applies `change`, keeping the same row selected.
    fn keeping(&mut self, change: impl FnOnce(&mut Self)) {
        let chosen = self.object().map(|object| object.id);
        change(self);
        let shown = self.shown();
        let same = shown.iter().position(|row| Some(&row.id) == chosen.as_ref());
        self.chosen = same.unwrap_or(self.chosen.min(shown.len().saturating_sub(1)));
    }
}

impl Model {
    pub(super) fn new(place: Place, allows_changes: bool) -> Self {
        let first = place.views().first().copied().unwrap_or(View::Events);
        Self {
            place,
            allows_changes,
            page: Page::new(first, None),
            above: Vec::new(),
            text: None,
            opened: 0,
            asked: Asked::Nothing,
            notice: None,
            missing: None,
            height: 0,
            seen: Seen::default(),
        }
    }

    /// Sets the window height.
    pub(super) fn resize(&mut self, height: usize) {
        self.height = height;
    }

    /// The data that the current screen needs.
    pub(super) fn wanted(&self) -> Wanted {
        let text = self.text.as_ref().map(|text| (text.topic, text.object.clone()));
        Wanted { view: self.page.view, text, opened: self.opened }
    }

    /// The status of the current list's parent object.
    pub(super) fn remark(&self) -> String {
        self.seen.remark(self.page.within.as_ref())
    }

    /// Applies updates. Rows are rebuilt once per batch, as there may be thousands.
    pub(super) fn take(&mut self, news: impl IntoIterator<Item = News>) {
        let mut is_other = false;
        for news in news {
            is_other |= self.learn(news);
        }
        if is_other {
            self.look();
        }
    }

    /// Applies one update, and returns whether the rows may have changed.
    fn learn(&mut self, news: News) -> bool {
        match news {
            News::Swarm(overview) => self.seen.take(overview),
            News::Containers(containers) => self.seen.take_containers(containers),
            News::Images(images) => self.seen.take_images(images),
            News::Volumes(volumes) => self.seen.take_volumes(volumes),
            News::Networks(networks) => self.seen.take_networks(networks),
            News::Usages(usages) => self.seen.take_usages(usages),
            News::Events(events) => self.seen.take_events(&events),
            News::Lines(opened, lines) => {
                if let Some(text) = self.text.as_mut().filter(|_| opened == self.opened) {
                    text.take(lines);
                }
                return false;
            }
            News::Done(said) => {
                self.notice = Some((Tone::Usual, said));
                return false;
            }
            News::Failed(said) => {
                self.notice = Some((Tone::Bad, said));
                return false;
            }
            News::Missing(said) => {
                self.missing = Some(said);
                return false;
            }
        }
        self.missing = None;
        true
    }

    /// Rebuilds the rows from the current state.
    fn look(&mut self) {
        let rows = self.seen.rows(self.page.view, self.page.within.as_ref());
        self.page.keeping(|page| page.rows = rows);
    }

    /// Handles a key press.
    pub(super) fn press(&mut self, key: Key) -> Option<Action> {
        if key == Key::Ctrl('c') {
            return Some(Action::Quit);
        }
        self.notice = None;
        match std::mem::take(&mut self.asked) {
            Asked::Nothing if self.text.is_some() => self.in_text(key),
            Asked::Nothing => return self.in_list(key),
            Asked::Help => {}
            Asked::Filter => self.in_filter(key),
            Asked::Count(object, typed) => self.in_count(object, typed, key),
            Asked::Sure(change) if matches!(key, Key::Char('y' | 'Y')) => return Some(Action::Change(change)),
            Asked::Sure(_) => self.notice = Some((Tone::Usual, "nothing was changed".to_owned())),
        }
        None
    }

    fn in_list(&mut self, key: Key) -> Option<Action> {
        let count = self.page.shown().len();
        if let Some(chosen) = led(key, self.page.chosen, self.height.saturating_sub(AROUND_LIST), count) {
            self.page.chosen = chosen;
            return None;
        }
        match key {
            Key::Char('q') => return Some(Action::Quit),
            Key::Char('?') => self.asked = Asked::Help,
            Key::Char('/') => self.asked = Asked::Filter,
            Key::Escape if !self.page.filter.is_empty() => self.page.keeping(|page| page.filter.clear()),
            Key::Escape => {
                if let Some(above) = self.above.pop() {
                    self.page = above;
                    self.look();
                }
            }
            Key::Tab | Key::Right => self.turn(1),
            Key::BackTab | Key::Left => self.turn(self.place.views().len().saturating_sub(1)),
            Key::Char(digit @ '1'..='9') => {
                let index = digit.to_digit(10).and_then(|number| usize::try_from(number).ok()).unwrap_or_default();
                self.show(index.saturating_sub(1));
            }
            Key::Enter => self.go_into(),
            Key::Char('i') => self.open(Topic::Inspect),
            Key::Char('l') => self.open(Topic::Logs),
            Key::Char('s') if self.page.view.runs() && !self.allows_changes => self.say_read_only(),
            Key::Char('s') if self.page.view.runs() => return self.page.object().map(Action::Shell),
            Key::Char(letter) => self.ask_for_change(letter),
            _ => {}
        }
        None
    }

    /// Moves `by` tabs forward, wrapping around.
    fn turn(&mut self, by: usize) {
        let views = self.place.views();
        let top = self.above.first().map_or(self.page.view, |page| page.view);
        let at = views.iter().position(|view| *view == top).unwrap_or_default();
        self.show((at + by) % views.len().max(1));
    }

    fn show(&mut self, index: usize) {
        if let Some(view) = self.place.views().get(index) {
            self.above.clear();
            self.page = Page::new(*view, None);
            self.look();
        }
    }

    fn go_into(&mut self) {
        let (below, object) = (self.page.view.below(), self.page.object());
        // Of the networks only the swarm's have services.
        let of_network = self.page.view == View::Networks && self.place == Place::Swarm;
        match (below.or(of_network.then_some(View::Services)), object) {
            (Some(view), Some(object)) => {
                let above = std::mem::replace(&mut self.page, Page::new(view, Some(object)));
                self.above.push(above);
                self.look();
            }
            _ => self.open(Topic::Inspect),
        }
    }

    fn open(&mut self, topic: Topic) {
        let can_be = match topic {
            Topic::Logs => self.page.view.runs(),
            // These have nothing to inspect.
            Topic::Inspect => !matches!(self.page.view, View::Stacks | View::Events),
        };
        self.text = self.page.object().filter(|_| can_be).map(|object| Text::new(topic, object));
        self.opened += 1;
    }

    fn say_read_only(&mut self) {
        self.notice = Some((
            Tone::Busy,
            "read-only: start 'skep ui --allow-changes' to change things or open a shell".to_owned(),
        ));
    }

    fn ask_for_change(&mut self, letter: char) {
        let meant = change::keys(self.page.view).iter().find(|(key, _)| *key == letter);
        let (Some((_, deed)), Some(object)) = (meant, self.page.object()) else { return };
        self.asked = match deed {
            _ if !self.allows_changes => {
                self.say_read_only();
                Asked::Nothing
            }
            Deed::Scale(_) => Asked::Count(object, String::new()),
            deed => Asked::Sure(Change { deed: *deed, object }),
        };
    }

    fn in_count(&mut self, object: Object, mut typed: String, key: Key) {
        self.asked = match (key, typed.parse::<u64>()) {
            (Key::Escape, _) => Asked::Nothing,
            (Key::Enter, Ok(replicas)) => Asked::Sure(Change { deed: Deed::Scale(replicas), object }),
            (Key::Char(digit @ '0'..='9'), _) => {
                typed.push(digit);
                Asked::Count(object, typed)
            }
            (Key::Backspace, _) => {
                typed.pop();
                Asked::Count(object, typed)
            }
            _ => Asked::Count(object, typed),
        };
    }

    fn in_filter(&mut self, key: Key) {
        if key != Key::Enter && key != Key::Escape {
            self.asked = Asked::Filter;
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
            None => self.page.keeping(|page| type_into(&mut page.filter)),
        }
    }

    fn in_text(&mut self, key: Key) {
        let height = self.height.saturating_sub(2);
        let Some(text) = &mut self.text else { return };
        let count = text.shown().len();
        let last = count.saturating_sub(height);
        if let Some(to) = led(key, text.first(count, height), height, last + 1) {
            text.go(to, count, height);
            return;
        }
        match key {
            Key::Escape if !text.filter.is_empty() => text.filter.clear(),
            Key::Escape | Key::Char('q') => self.text = None,
            Key::Char('/') => self.asked = Asked::Filter,
            Key::Char('?') => self.asked = Asked::Help,
            Key::Right => text.left += ASIDE,
            Key::Left => text.left = text.left.saturating_sub(ASIDE),
            _ => {}
        }
    }
}

/// The line that a navigation key moves to, among `count` lines of which `height` are visible.
fn led(key: Key, from: usize, height: usize, count: usize) -> Option<usize> {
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
        let mut model = Model::new(Place::Swarm, allows_changes);
        model.resize(24);
        let service = |name: &str| {
            let (id, name) = (format!("id-{name}"), name.to_owned());
            let image = "nginx:1.27".to_owned();
            ServiceLine { id, name, image, mode: "replicated", replicas: Some(1), ..ServiceLine::default() }
        };
        let (id, service_id) = ("t1".to_owned(), "id-web".to_owned());
        let task = TaskLine { id, service: service_id, slot: 1, state: "running", ..TaskLine::default() };
        model.take([News::Swarm(Overview {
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
        keys.chars().fold(None, |_, character| model.press(key(character)))
    }

    fn chosen(model: &Model) -> String {
        model.page.object().map(|object| object.name).unwrap_or_default()
    }

    #[test]
    fn who_has_chosen_a_row_stays_with_it() {
        let mut model = swarm(false);
        press(&mut model, "j");
        assert_eq!(chosen(&model), "db");
        let gone = vec!["id-api".to_owned()];
        model.take([News::Swarm(Overview { changes: true, gone, ..Overview::default() })]);
        assert_eq!((chosen(&model).as_str(), model.page.chosen), ("db", 0));
        press(&mut model, "G");
        let gone = vec!["id-web".to_owned()];
        model.take([News::Swarm(Overview { changes: true, gone, ..Overview::default() })]);
        assert_eq!(chosen(&model), "db", "the last one that is left");
    }

    #[test]
    fn keys_lead_in_and_back() {
        let mut model = swarm(false);
        press(&mut model, "G\n");
        assert_eq!((model.page.view, chosen(&model).as_str()), (View::Tasks, "web.1"));
        press(&mut model, "l");
        let wanted = model.wanted().text.unwrap();
        assert_eq!((wanted.0, wanted.1.id.as_str()), (Topic::Logs, "t1"));
        press(&mut model, "\u{1b}\u{1b}");
        assert_eq!((model.page.view, chosen(&model).as_str()), (View::Services, "web"));
        press(&mut model, "3");
        assert_eq!((model.wanted().view, model.wanted().text), (View::Nodes, None));
        model.press(Key::BackTab);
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
        assert_eq!((model.page.shown().len(), chosen(&model).as_str()), (1, "web"));
        press(&mut model, "\u{1b}");
        assert_eq!((model.page.shown().len(), chosen(&model).as_str()), (3, "web"));
    }

    #[test]
    fn nothing_changes_unless_it_is_allowed_and_confirmed() {
        let mut model = swarm(false);
        assert_eq!(press(&mut model, "x"), None);
        assert_eq!(model.asked, Asked::Nothing);
        assert!(model.notice.as_ref().unwrap().1.contains("--allow-changes"));
        let mut model = swarm(true);
        assert_eq!(press(&mut model, "xn"), None);
        assert!(
            matches!(press(&mut model, "xy"), Some(Action::Change(change)) if change.words() == "remove service api")
        );
        assert_eq!(press(&mut model, "c12x\n"), None, "it is asked for");
        let Some(Action::Change(change)) = press(&mut model, "y") else { panic!("{model:?}") };
        assert_eq!((change.deed, change.words().as_str()), (Deed::Scale(12), "scale service api to 12"));
        assert_eq!(press(&mut model, "c\ny\u{1b}"), None, "no number is none");
    }

    #[test]
    fn lines_of_a_text_that_was_left_are_not_shown() {
        let mut model = swarm(false);
        press(&mut model, "l");
        let before = model.wanted();
        press(&mut model, "ql");
        assert_ne!(model.wanted(), before, "the same log is read anew");
        model.take([News::Lines(before.opened, vec!["late".to_owned()])]);
        assert!(model.text.as_ref().unwrap().shown().is_empty());
        model.take([News::Lines(model.wanted().opened, vec!["in time".to_owned()])]);
        assert_eq!(model.text.as_ref().unwrap().shown(), ["in time"]);
    }
}
