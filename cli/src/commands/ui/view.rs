//! The terminal UI's view types: lists, their rows, and the full-screen text for logs and inspect output.

use std::collections::VecDeque;

/// Maximum number of log lines retained.
const LINES_MAX: usize = 10_000;
/// The maximum number of log bytes retained, since a single line can be arbitrarily long.
const BYTES_MAX: usize = 16 << 20;

/// The kind of object that a list shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum View {
    Services,
    Tasks,
    Nodes,
    Stacks,
    Networks,
    Events,
    Problems,
    Containers,
    Images,
    Volumes,
}

/// Whether the swarm or the local host is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Swarm,
    Machine,
}

impl Scope {
    /// Returns the views shown as tabs, in the order of their digit keys.
    pub(super) fn tab_views(self) -> &'static [View] {
        use View::{Containers, Events, Images, Networks, Nodes, Problems, Services, Stacks, Tasks, Volumes};
        match self {
            Self::Swarm => &[Services, Tasks, Nodes, Stacks, Networks, Events, Problems],
            Self::Machine => &[Containers, Images, Volumes, Networks, Events],
        }
    }
}

impl View {
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Services => "Services",
            Self::Tasks => "Tasks",
            Self::Nodes => "Nodes",
            Self::Stacks => "Stacks",
            Self::Networks => "Networks",
            Self::Events => "Events",
            Self::Problems => "Problems",
            Self::Containers => "Containers",
            Self::Images => "Images",
            Self::Volumes => "Volumes",
        }
    }

    /// The object type, as `inspect --type` names it.
    pub(super) fn object_type_name(self) -> &'static str {
        match self {
            Self::Services => "service",
            Self::Tasks => "task",
            Self::Nodes => "node",
            Self::Stacks => "stack",
            Self::Networks => "network",
            Self::Events => "event",
            Self::Problems => "problem",
            Self::Containers => "container",
            Self::Images => "image",
            Self::Volumes => "volume",
        }
    }

    pub(super) fn column_headers(self) -> &'static [&'static str] {
        match self {
            Self::Services => &["NAME", "TASKS", "STATE", "  CPU %", "  MEMORY", "IMAGE", "PORTS"],
            Self::Tasks => &["NAME", "NODE", "STATE", "DESIRED", "SINCE", "ERROR"],
            Self::Nodes => &["NAME", "STATUS", "AVAILABILITY", "ROLE", "TASKS", "  CPU %", "MEMORY", "ERROR"],
            Self::Stacks => &["NAME", "SERVICES", "TASKS"],
            Self::Networks => &["NAME", "DRIVER", "SUBNETS", "ERROR"],
            Self::Events => &["TIME", "TYPE", "ACTION", "NAME", "MORE"],
            Self::Problems => &["KIND", "OBJECT", "CAUSE"],
            Self::Containers => &["NAME", "STATE", "  CPU %", "MEMORY", "IMAGE", "PORTS"],
            Self::Images => &["NAME", "ID", "SIZE", "CREATED"],
            Self::Volumes => &["NAME", "DRIVER", "MOUNTPOINT"],
        }
    }

    /// The list view that shows the children of an object in this view, if it has any.
    pub(super) fn child_view(self) -> Option<Self> {
        match self {
            Self::Services | Self::Nodes => Some(Self::Tasks),
            Self::Stacks => Some(Self::Services),
            _ => None,
        }
    }

    /// Whether this view's objects have logs and can run a shell.
    pub(super) fn has_processes(self) -> bool {
        matches!(self, Self::Services | Self::Tasks | Self::Containers)
    }
}

/// The severity that colours a row. The row's text carries the same information.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Usual,
    /// The row's object is in a transitional state, or the message is a warning.
    Busy,
    Bad,
    /// The display style for a task that has finished or a container that has exited.
    Over,
}

/// One row of a list view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Row {
    pub id: String,
    pub name: String,
    pub tone: Tone,
    pub cells: Vec<String>,
}

/// An engine or swarm object shown in a list of the terminal UI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Object {
    pub view: View,
    pub id: String,
    pub name: String,
}

/// What a text view shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TextViewKind {
    Logs,
    Inspect,
}

/// A full-screen text view, for logs or inspect output.
#[derive(Debug)]
pub(super) struct Text {
    pub topic: TextViewKind,
    pub object: Object,
    /// Only lines that contain this text are shown.
    pub filter: String,
    /// The index of the first line shown; with `None`, the view keeps scrolling to the newest line.
    top: Option<usize>,
    /// The horizontal scroll offset, in characters.
    pub scroll_x: usize,
    lines: VecDeque<String>,
    bytes: usize,
}

impl Text {
    pub(super) fn new(view_kind: TextViewKind, object: Object) -> Self {
        let top_line = (view_kind == TextViewKind::Inspect).then_some(0);
        Self {
            topic: view_kind,
            object,
            filter: String::new(),
            top: top_line,
            scroll_x: 0,
            lines: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Appends lines, dropping the oldest beyond the limits.
    pub(super) fn append_lines(&mut self, lines: Vec<String>) {
        self.bytes += lines.iter().map(String::len).sum::<usize>();
        self.lines.extend(lines);
        while self.lines.len() > LINES_MAX || self.bytes > BYTES_MAX {
            let Some(dropped_line) = self.lines.pop_front() else { break };
            self.bytes -= dropped_line.len();
            let was_shown = usize::from(contains_ignoring_case(&dropped_line, &self.filter));
            self.top = self.top.map(|top_line| top_line.saturating_sub(was_shown));
        }
    }

    /// The lines that match the filter.
    pub(super) fn visible_lines(&self) -> Vec<&str> {
        self.lines.iter().map(String::as_str).filter(|line| contains_ignoring_case(line, &self.filter)).collect()
    }

    /// The first visible line, for `line_count` lines on a screen of this height.
    pub(super) fn first_visible_line(&self, line_count: usize, height: usize) -> usize {
        let max_top = line_count.saturating_sub(height);
        self.top.map_or(max_top, |top_line| top_line.min(max_top))
    }

    /// Scrolls to a line. After scrolling to the end of a log, the view follows new lines.
    pub(super) fn scroll_to(&mut self, target_line: usize, line_count: usize, height: usize) {
        let is_at_log_end = target_line >= line_count.saturating_sub(height) && self.topic == TextViewKind::Logs;
        self.top = (!is_at_log_end).then_some(target_line);
    }
}

/// Case-insensitive substring match.
pub(super) fn contains_ignoring_case(text: &str, needle: &str) -> bool {
    needle.is_empty() || text.to_lowercase().contains(&needle.to_lowercase())
}

/// Strips escape sequences and control characters from process output.
pub(super) fn strip_control_sequences(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let mut plain_text = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            // Skip a CSI sequence, such as a colour, up to its final byte.
            '\u{1b}' if characters.next_if_eq(&'[').is_some() => {
                characters.by_ref().find(|final_byte| ('@'..='~').contains(final_byte));
            }
            '\t' => plain_text.push_str("    "),
            character if character.is_control() => {}
            character => plain_text.push(character),
        }
    }
    plain_text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object() -> Object {
        Object { view: View::Tasks, id: "t1".to_owned(), name: "web.1".to_owned() }
    }

    fn lines(numbers: std::ops::Range<usize>) -> Vec<String> {
        numbers.map(|number| format!("line {number}")).collect()
    }

    #[test]
    fn ui_log_view_follows_new_lines_until_scrolled_up() {
        let mut text = Text::new(TextViewKind::Logs, object());
        text.append_lines(lines(0..100));
        assert_eq!(text.first_visible_line(100, 10), 90);
        text.scroll_to(50, 100, 10);
        text.append_lines(lines(100..200));
        assert_eq!(text.first_visible_line(200, 10), 50);
        text.scroll_to(190, 200, 10);
        text.append_lines(lines(200..300));
        assert_eq!(text.first_visible_line(300, 10), 290);
        text.scroll_to(50, 300, 10);
        text.append_lines(lines(300..LINES_MAX + 20));
        assert_eq!((text.visible_lines().len(), text.visible_lines()[30]), (LINES_MAX, "line 50"));
        assert_eq!(text.first_visible_line(LINES_MAX, 10), 30, "the same line");
        text.append_lines(vec!["x".repeat(BYTES_MAX / 4); 5]);
        assert_eq!(text.visible_lines().len(), 4, "long ones leave room for few");
    }

    #[test]
    fn ui_inspect_view_starts_at_the_first_line() {
        let mut text = Text::new(TextViewKind::Inspect, object());
        text.append_lines(lines(0..100));
        assert_eq!(text.first_visible_line(100, 10), 0);
        text.filter = "LINE 9".to_owned();
        assert_eq!(text.visible_lines().len(), 11);
    }

    #[test]
    fn ui_strips_terminal_control_sequences_from_output() {
        assert_eq!(strip_control_sequences(b"\x1b[1;31mred\x1b[0m\tand \x07bell\r\n"), "red    and bell");
        assert_eq!(strip_control_sequences(b"\x1b]0;title\x1b[2J\xff"), "]0;title\u{fffd}");
    }
}
