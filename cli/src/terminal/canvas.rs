//! A ratatui backend that emits basic ANSI escape sequences: sixteen colours, and no terminfo.

use std::convert::Infallible;

use ratatui::backend::{Backend, ClearType, WindowSize};
use ratatui::buffer::Cell;
use ratatui::layout::{Position, Size};
use ratatui::style::{Color, Modifier};

use super::raw;
use crate::format::printable;

/// The default size in rows and columns, used if the terminal reports none.
const DEFAULT_SIZE: (u16, u16) = (24, 80);

/// Buffers the bytes to write to the terminal. An unchanged frame adds no bytes.
#[derive(Debug)]
pub(super) struct Canvas {
    pub(super) bytes: Vec<u8>,
    is_coloured: bool,
    /// The terminal's current colour and text modifiers.
    worn: (Color, Modifier),
    cursor: Option<Position>,
}

impl Canvas {
    /// Creates a canvas, assuming that the terminal's cursor is hidden.
    pub(super) fn new(is_coloured: bool) -> Self {
        Self { bytes: Vec::new(), is_coloured, worn: (Color::Reset, Modifier::empty()), cursor: None }
    }

    fn append_text(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn set_style(&mut self, colour: Color, modifier: Modifier) {
        let colour = if self.is_coloured { colour } else { Color::Reset };
        if self.worn == (colour, modifier) {
            return;
        }
        self.worn = (colour, modifier);
        let modifiers =
            [(Modifier::BOLD, "1"), (Modifier::DIM, "2"), (Modifier::UNDERLINED, "4"), (Modifier::REVERSED, "7")];
        let modifier_codes = modifiers.into_iter().filter(|(flag, _)| modifier.contains(*flag)).map(|(_, code)| code);
        let sgr_codes: Vec<&str> = std::iter::once("0").chain(modifier_codes).chain(ansi_colour_code(colour)).collect();
        self.append_text(&format!("\x1b[{}m", sgr_codes.join(";")));
    }
}

/// The SGR code of one of the sixteen colours; others use the terminal's default.
fn ansi_colour_code(colour: Color) -> Option<&'static str> {
    Some(match colour {
        Color::Black => "30",
        Color::Red => "31",
        Color::Green => "32",
        Color::Yellow => "33",
        Color::Blue => "34",
        Color::Magenta => "35",
        Color::Cyan => "36",
        Color::Gray => "37",
        Color::DarkGray => "90",
        Color::LightRed => "91",
        Color::LightGreen => "92",
        Color::LightYellow => "93",
        Color::LightBlue => "94",
        Color::LightMagenta => "95",
        Color::LightCyan => "96",
        Color::White => "97",
        Color::Reset | Color::Rgb(..) | Color::Indexed(_) => return None,
    })
}

impl Backend for Canvas {
    type Error = Infallible;

    fn draw<'a, I>(&mut self, content: I) -> Result<(), Infallible>
    where
        I: Iterator<Item = (u16, u16, &'a Cell)>,
    {
        let mut cursor_position = None;
        for (x, y, cell) in content {
            if cursor_position != Some((x, y)) {
                self.append_text(&format!("\x1b[{};{}H", u32::from(y) + 1, u32::from(x) + 1));
            }
            self.set_style(cell.fg, cell.modifier);
            self.append_text(&printable::line(cell.symbol()));
            cursor_position = Some((x.saturating_add(1), y));
        }
        Ok(())
    }

    fn hide_cursor(&mut self) -> Result<(), Infallible> {
        if self.cursor.take().is_some() {
            self.append_text("\x1b[?25l");
        }
        Ok(())
    }

    fn show_cursor(&mut self) -> Result<(), Infallible> {
        if self.cursor.is_none() {
            self.cursor = Some(Position::ORIGIN);
            self.append_text("\x1b[?25h");
        }
        Ok(())
    }

    fn get_cursor_position(&mut self) -> Result<Position, Infallible> {
        Ok(self.cursor.unwrap_or(Position::ORIGIN))
    }

    fn set_cursor_position<P: Into<Position>>(&mut self, position: P) -> Result<(), Infallible> {
        let position = position.into();
        self.cursor = self.cursor.map(|_| position);
        self.append_text(&format!("\x1b[{};{}H", u32::from(position.y) + 1, u32::from(position.x) + 1));
        Ok(())
    }

    fn clear(&mut self) -> Result<(), Infallible> {
        self.clear_region(ClearType::All)
    }

    fn clear_region(&mut self, region: ClearType) -> Result<(), Infallible> {
        // Cleared cells take the current style.
        self.set_style(Color::Reset, Modifier::empty());
        self.append_text(match region {
            ClearType::All => "\x1b[2J",
            ClearType::AfterCursor => "\x1b[J",
            ClearType::BeforeCursor => "\x1b[1J",
            ClearType::CurrentLine => "\x1b[2K",
            ClearType::UntilNewLine => "\x1b[K",
        });
        Ok(())
    }

    fn size(&self) -> Result<Size, Infallible> {
        let (rows, columns) = raw::terminal_size().unwrap_or(DEFAULT_SIZE);
        Ok(Size::new(columns, rows))
    }

    fn window_size(&mut self) -> Result<WindowSize, Infallible> {
        Ok(WindowSize { columns_rows: self.size()?, pixels: Size::new(0, 0) })
    }

    fn flush(&mut self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ratatui::layout::Rect;
    use ratatui::style::Style;
    use ratatui::{Terminal, TerminalOptions, Viewport};

    use super::*;

    /// The bytes emitted for each single-line frame, drawn over the previous frame.
    fn written(is_coloured: bool, pictures: &[(&str, Style)]) -> Vec<String> {
        let options = TerminalOptions { viewport: Viewport::Fixed(Rect::new(0, 0, 6, 1)) };
        let Ok(mut terminal) = Terminal::with_options(Canvas::new(is_coloured), options);
        let mut draw = |(text, style): &(&str, Style)| {
            let Ok(_) = terminal.draw(|frame| {
                frame.buffer_mut().set_string(0, 0, text, *style);
            });
            String::from_utf8_lossy(&std::mem::take(&mut terminal.backend_mut().bytes)).into_owned()
        };
        pictures.iter().map(&mut draw).collect()
    }

    #[test]
    fn terminal_canvas_writes_only_changed_cells() {
        let (plain, red) = (Style::new(), Style::new().fg(Color::Red).add_modifier(Modifier::BOLD));
        let pictures = [("one", plain), ("one", plain), ("ore", plain), ("日x", red)];
        let expected = ["\x1b[1;1Hone", "", "\x1b[1;2Hr", "\x1b[1;1H\x1b[0;1;31m日\x1b[1;3Hx"];
        assert_eq!(written(true, &pictures), expected);
        assert_eq!(written(false, &[("one", red)]), ["\x1b[1;1H\x1b[0;1mone"]);
    }
}
