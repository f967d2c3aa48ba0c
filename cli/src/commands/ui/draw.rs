//! Renders the terminal UI's model, at any window size.

use ratatui::Frame;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Color, Modifier, Style};

use super::change;
use super::model::{LIST_CHROME_LINES, Model, Page, Prompt};
use super::view::{Row, Text, TextViewKind, Tone, View};
use crate::format::human::ellipsis;

/// Spaces between columns.
const GAP: usize = 2;

/// The help for the key bindings that work in every view.
const GLOBAL_KEY_HELP: [(&str, &str); 10] = [
    ("↑ ↓ j k", "select a row; PgUp, PgDn, Home and End jump further"),
    ("Tab ← → 1 2 3", "another list"),
    ("Enter", "open: tasks of a service, services of a stack, a remedy"),
    ("Esc", "back; clears a filter first"),
    ("/", "filter by text"),
    ("l", "logs, live; ← → for long lines"),
    ("s", "open a shell in the container (with --allow-changes)"),
    ("i", "inspect"),
    ("Ctrl-Z", "suspend"),
    ("q", "quit"),
];

/// Renders one frame.
pub(super) fn draw_frame(frame: &mut Frame<'_>, model: &Model) {
    let mut canvas = Canvas { area: frame.area(), buffer: frame.buffer_mut() };
    match (&model.prompt, &model.text) {
        (Prompt::Help, _) => draw_help_page(&mut canvas, model),
        (_, Some(text)) => draw_text(&mut canvas, text),
        (_, None) => draw_list_page(&mut canvas, model),
    }
    draw_status_line(&mut canvas, model);
}

/// A drawing surface that clips what does not fit.
struct Canvas<'a> {
    area: Rect,
    buffer: &'a mut Buffer,
}

impl Canvas<'_> {
    fn height(&self) -> usize {
        usize::from(self.area.height)
    }

    fn width(&self) -> usize {
        usize::from(self.area.width)
    }

    /// Draws text at a position, and returns the column where it ends.
    fn draw_text_at(&mut self, x: usize, y: usize, text: &str, width: usize, style: Style) -> usize {
        let (Ok(column), Ok(line)) = (u16::try_from(x), u16::try_from(y)) else { return x };
        if column >= self.area.width || line >= self.area.height {
            return x;
        }
        usize::from(self.buffer.set_stringn(column, line, text, width, style).0)
    }

    /// Draws text across the full width of a row.
    fn draw_full_line(&mut self, y: usize, text: &str, style: Style) {
        let width = self.width();
        self.draw_text_at(0, y, &format!("{text:width$}"), width, style);
    }
}

fn bold_style() -> Style {
    Style::new().add_modifier(Modifier::BOLD)
}

fn reverse_video_style() -> Style {
    Style::new().add_modifier(Modifier::REVERSED)
}

fn tone_style(tone: Tone) -> Style {
    match tone {
        Tone::Usual => Style::new(),
        Tone::Busy => Style::new().fg(Color::Yellow),
        Tone::Bad => Style::new().fg(Color::Red),
        Tone::Over => Style::new().add_modifier(Modifier::DIM),
    }
}

fn draw_list_page(canvas: &mut Canvas<'_>, model: &Model) {
    let page = &model.page;
    let mut cursor_column = 0;
    for (index, view) in model.scope.tab_views().iter().enumerate() {
        let style = if *view == page.view { reverse_video_style() } else { Style::new() };
        cursor_column =
            canvas.draw_text_at(cursor_column, 0, &format!(" {} {} ", index + 1, view.title()), usize::MAX, style);
    }
    let rows = page.visible_rows();
    canvas.draw_full_line(1, &format_page_title(page, rows.len(), &model.title_remark()), bold_style());
    draw_table(canvas, page.view, &rows, page.chosen);
}

/// Formats a page title, such as `Tasks of service web (3): updating: update in progress`.
fn format_page_title(page: &Page, count: usize, remark: &str) -> String {
    let mut title = page.view.title().to_owned();
    if let Some(object) = &page.parent {
        title.push_str(&format!(" of {} {}", object.view.object_type_name(), object.name));
    }
    title.push_str(&format!(" ({count})"));
    if !page.filter.is_empty() {
        title.push_str(&format!(" with \"{}\"", page.filter));
    }
    if !remark.is_empty() {
        title.push_str(&format!(": {remark}"));
    }
    title
}

fn draw_table(canvas: &mut Canvas<'_>, view: View, rows: &[&Row], selected_index: usize) {
    let height = canvas.height().saturating_sub(LIST_CHROME_LINES);
    let widths = fit_column_widths(view.column_headers(), rows, canvas.width());
    let headers = format_columns(view.column_headers().iter().copied(), &widths);
    canvas.draw_full_line(2, &headers, Style::new().add_modifier(Modifier::UNDERLINED));
    // Keep the selected row centred, except near the ends of the list.
    let first_row = selected_index.saturating_sub(height / 2).min(rows.len().saturating_sub(height));
    for (index, row) in rows.iter().enumerate().skip(first_row).take(height) {
        let style = if index == selected_index {
            tone_style(row.tone).patch(reverse_video_style())
        } else {
            tone_style(row.tone)
        };
        let cells = format_columns(row.cells.iter().map(String::as_str), &widths);
        canvas.draw_full_line(3 + index - first_row, &cells, style);
    }
}

fn format_columns<'a>(cells: impl Iterator<Item = &'a str>, widths: &[usize]) -> String {
    let cells = cells.zip(widths).map(|(cell, &width)| format!("{:width$}", ellipsis(cell, width)));
    cells.collect::<Vec<_>>().join(&" ".repeat(GAP))
}

/// Column widths that fit the contents. If the total is too wide, the widest columns shrink, but not below their
/// headers.
fn fit_column_widths(headers: &[&str], rows: &[&Row], max_width: usize) -> Vec<usize> {
    let mut widths: Vec<usize> = headers.iter().map(|header| header.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(&row.cells) {
            *width = cell.chars().take(max_width).count().max(*width);
        }
    }
    let total_gap_width = GAP * widths.len().saturating_sub(1);
    let excess_width = (widths.iter().sum::<usize>() + total_gap_width).saturating_sub(max_width);
    for _ in 0..excess_width {
        let shrinkable_columns =
            widths.iter_mut().zip(headers).filter(|(width, header)| **width > header.chars().count());
        let Some((largest_width, _)) = shrinkable_columns.max_by_key(|(width, _)| **width) else { break };
        *largest_width -= 1;
    }
    widths
}

fn draw_text(canvas: &mut Canvas<'_>, text: &Text) {
    let visible_lines = text.visible_lines();
    let height = canvas.height().saturating_sub(2);
    let first_line = text.first_visible_line(visible_lines.len(), height);
    let heading = if text.topic == TextViewKind::Logs { "Logs" } else { "All" };
    let filter = if text.filter.is_empty() { String::new() } else { format!(" with \"{}\"", text.filter) };
    let (kind, name) = (text.object.view.object_type_name(), &text.object.name);
    let scroll_indicator =
        format!("{}-{}/{}", first_line + 1, visible_lines.len().min(first_line + height), visible_lines.len());
    canvas.draw_full_line(0, &format!("{heading} of {kind} {name}{filter} {scroll_indicator}"), reverse_video_style());
    for (index, line) in visible_lines.iter().skip(first_line).take(height).enumerate() {
        let scrolled_line: String = line.chars().skip(text.scroll_x).collect();
        canvas.draw_text_at(0, index + 1, &scrolled_line, usize::MAX, Style::new());
    }
}

fn draw_help_page(canvas: &mut Canvas<'_>, model: &Model) {
    canvas.draw_full_line(0, "Keys", reverse_video_style());
    let key_bindings = change::operation_key_bindings(model.page.view)
        .iter()
        .map(|(key, operation)| (key.to_string(), operation.verb().to_owned()));
    let view_keys =
        key_bindings.filter(|_| model.allows_changes).map(|(key, action)| (key, format!("{action}, after a question")));
    let global_keys = GLOBAL_KEY_HELP.iter().map(|(key, description)| ((*key).to_owned(), (*description).to_owned()));
    for (index, (key, description)) in global_keys.chain(view_keys).enumerate() {
        let x = canvas.draw_text_at(1, index + 2, &format!("{key:15}"), usize::MAX, bold_style());
        canvas.draw_text_at(x, index + 2, &description, usize::MAX, Style::new());
    }
}

fn draw_status_line(canvas: &mut Canvas<'_>, model: &Model) {
    let (text, style) = match (&model.prompt, &model.notice) {
        (Prompt::Filter, _) => {
            let filter = model.text.as_ref().map_or(&model.page.filter, |text| &text.filter);
            (format!("/{filter}_"), bold_style())
        }
        (Prompt::Count(service_to_scale, input), _) => {
            (format!("How many tasks for {}? {input}_", service_to_scale.name), bold_style())
        }
        (Prompt::Sure(change), _) => (format!("{}? (y/N)", change.describe()), bold_style()),
        (Prompt::Help, _) => ("any key: back".to_owned(), Style::new()),
        (Prompt::Nothing, Some((tone, message))) => {
            return draw_notice(canvas, message, tone_style(*tone).patch(bold_style()));
        }
        (Prompt::Nothing, None) => match &model.missing {
            Some(reason) => (reason.replace('\n', " "), tone_style(Tone::Bad)),
            None => (format_key_hints(model), Style::new()),
        },
    };
    canvas.draw_full_line(canvas.height().saturating_sub(1), &text, style);
}

/// Wraps a notice over as many of the last lines as it needs.
fn draw_notice(canvas: &mut Canvas<'_>, text: &str, style: Style) {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.chars().count() + word.chars().count() < canvas.width()) {
            Some(line) => line.extend([" ", word]),
            None => lines.push(word.to_owned()),
        }
    }
    for (y, line) in (canvas.height().saturating_sub(lines.len())..).zip(&lines) {
        canvas.draw_full_line(y, line, style);
    }
}

/// The key hints for the current view.
fn format_key_hints(model: &Model) -> String {
    if model.text.is_some() {
        return "Esc back  / filter  ← → scroll  G end  ? help".to_owned();
    }
    let mut hints = vec!["? help", "q quit"];
    if model.page.view.has_processes() {
        hints.push("l logs");
        hints.extend(model.allows_changes.then_some("s shell"));
    }
    let operation_hints = change::operation_key_bindings(model.page.view).iter().filter(|_| model.allows_changes);
    let operation_hints = operation_hints.map(|(key, operation)| format!("{key} {}", operation.verb()));
    hints.into_iter().map(str::to_owned).chain(operation_hints).collect::<Vec<_>>().join("  ")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::super::model::FeedUpdate;
    use super::super::model::tests::{press, swarm};
    use super::super::view::Scope;
    use super::*;

    /// Renders the model and returns the screen's lines, without trailing spaces.
    fn drawn(model: &Model, width: u16, height: u16) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw_frame(frame, model)).unwrap();
        let cells = terminal.backend().buffer().content();
        let line =
            |cells: &[ratatui::buffer::Cell]| cells.iter().map(ratatui::buffer::Cell::symbol).collect::<String>();
        cells.chunks(usize::from(width)).map(|cells| line(cells).trim_end().to_owned()).collect()
    }

    #[test]
    fn ui_list_fits_narrow_and_wide_terminals() {
        let model = swarm(false);
        let lines = drawn(&model, 80, 24);
        assert_eq!(lines[0], " 1 Services  2 Tasks  3 Nodes  4 Stacks  5 Networks  6 Events  7 Problems");
        assert_eq!(lines[1], "Services (3)");
        assert_eq!(lines[2], "NAME  TASKS  STATE    CPU %    MEMORY  IMAGE       PORTS");
        assert_eq!(lines[3], "api   0/1                --        --  nginx:1.27");
        assert_eq!(lines[5], "web   1/1                --        --  nginx:1.27");
        assert_eq!(lines[23], "? help  q quit  l logs");
        assert_eq!(drawn(&model, 200, 50)[2..6], lines[2..6]);
        let narrow = drawn(&model, 49, 24);
        assert_eq!(narrow[5], "web   1/1                --        --  ngin…");
    }

    #[test]
    fn ui_renders_in_tiny_terminals_without_panic() {
        let mut model = swarm(true);
        for keys in ["", "?", "xl", "/", "\n\n"] {
            press(&mut model, keys);
            for (width, height) in [(0, 0), (1, 1), (5, 3), (80, 2), (3, 24)] {
                assert_eq!(drawn(&model, width.max(1), height).len(), usize::from(height));
            }
        }
    }

    #[test]
    fn terminal_ui_wraps_long_warning() {
        let mut model = swarm(true);
        model.apply_updates([FeedUpdate::Warned("the data of db.1 is on another node".to_owned())]);
        assert_eq!(drawn(&model, 20, 24)[22..], ["the data of db.1 is", "on another node"]);
    }

    #[test]
    fn ui_shows_prompts_and_notices_on_the_last_line() {
        let mut model = swarm(true);
        press(&mut model, "x");
        assert_eq!(drawn(&model, 80, 24)[23], "remove service api? (y/N)");
        press(&mut model, "nc12");
        assert_eq!(drawn(&model, 80, 24)[23], "How many tasks for api? 12_");
        press(&mut model, "\u{1b}");
        model.apply_updates([FeedUpdate::Failed("the swarm has no leader".to_owned())]);
        assert_eq!(drawn(&model, 80, 24)[23], "the swarm has no leader");
        press(&mut model, "?");
        let lines = drawn(&model, 80, 24);
        assert!(
            lines.iter().any(|line| line.starts_with(" x") && line.ends_with("remove, after a question")),
            "{lines:?}"
        );
        assert!(lines.iter().all(|line| line.chars().count() < 80));
    }

    #[test]
    fn ui_keeps_log_tail_and_selected_row_visible() {
        let mut model = swarm(false);
        press(&mut model, "l");
        let lines = (1..=100).map(|number| format!("line {number}")).collect();
        model.apply_updates([FeedUpdate::Lines(model.subscription().opened, lines)]);
        let screen = drawn(&model, 80, 24);
        assert_eq!((screen[0].as_str(), screen[22].as_str()), ("Logs of service api 79-100/100", "line 100"));

        let mut model = Model::new(Scope::Machine, false);
        model.set_window_height(24);
        let volume =
            |number| skep_engine::docker::volume::Volume { name: format!("v{number:03}"), ..Default::default() };
        model.apply_updates([FeedUpdate::Volumes((0..100).map(volume).collect())]);
        press(&mut model, "3");
        for (keys, expected) in [("", "v000"), ("G", "v099"), ("kkk", "v096"), ("g", "v000")] {
            press(&mut model, keys);
            assert!(drawn(&model, 80, 24).iter().any(|line| line.starts_with(expected)), "{keys}");
        }
    }
}
