//! Shows lines of text on a terminal's alternate screen.

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use std::fmt::Write as _;
use std::io::{self, Write as _};
use unicode_width::UnicodeWidthChar as _;

/// Selects the alternate screen, and hides the cursor. It also turns wrapping off, so that no line spills into the next
/// one on a terminal that takes a character to be wider than we do.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// The size of a terminal that reports none, such as a serial console.
const DEFAULT_SIZE: Size = Size { columns: 80, rows: 24 };

/// A terminal's size in cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub columns: usize,
    pub rows: usize,
}

/// The look of a line. The values are parameters of ECMA-48's Select Graphic Rendition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Style {
    #[default]
    Plain = 0,
    Bold = 1,
    Underlined = 4,
    Reversed = 7,
}

/// One row of the screen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line {
    pub text: String,
    pub style: Style,
}

impl Line {
    pub fn plain(text: String) -> Self {
        Self::styled(text, Style::Plain)
    }

    pub fn styled(text: String, style: Style) -> Self {
        Self { text, style }
    }

    /// What fits into `columns`. Control characters are left out, because any user can put them into a command line.
    pub fn visible(&self, columns: usize) -> String {
        let printable = self.text.chars().filter_map(|letter| Some((letter, letter.width()?)));
        let fitting = printable.scan(columns, |left, (letter, width)| {
            *left = left.checked_sub(width)?;
            Some(letter)
        });
        fitting.collect()
    }
}

/// The terminal of the standard streams, in raw mode until this is dropped.
pub struct Terminal {
    modes_before: Termios,
    size: Size,
    shown: Vec<Line>,
}

impl Terminal {
    pub fn open() -> io::Result<Self> {
        let mut terminal =
            Self { modes_before: tcgetattr(io::stdin())?, size: DEFAULT_SIZE, shown: Vec::new() };
        terminal.enter()?;
        Ok(terminal)
    }

    /// Shows the lines that `render` returns for the present size.
    pub fn show(&mut self, render: impl FnOnce(Size) -> Vec<Line>) -> io::Result<()> {
        let reported = tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
        let size = reported
            .map_or(DEFAULT_SIZE, |size| Size { columns: size.ws_col.into(), rows: size.ws_row.into() });
        if std::mem::replace(&mut self.size, size) != size {
            self.shown.clear();
        }
        let before = std::mem::replace(&mut self.shown, render(size));
        write(&changes(&before, &self.shown, size.columns))
    }

    /// Restores the terminal for as long as `pause` runs.
    pub fn suspend(&mut self, pause: impl FnOnce()) -> io::Result<()> {
        self.leave();
        pause();
        self.modes_before = tcgetattr(io::stdin())?;
        self.enter()
    }

    fn enter(&mut self) -> io::Result<()> {
        let mut raw = self.modes_before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        self.shown.clear();
        write(ENTER)
    }

    /// Ignores errors, since the terminal may have hung up.
    fn leave(&self) {
        let _ = write(LEAVE);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.modes_before);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.leave();
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

/// The output that erases and rewrites each row that differs.
fn changes(before: &[Line], after: &[Line], columns: usize) -> String {
    let mut output = String::new();
    for (row, line) in after.iter().enumerate().filter(|(row, line)| before.get(*row) != Some(line)) {
        let _ = write!(
            output,
            "\x1b[{};1H\x1b[K\x1b[{}m{}\x1b[0m",
            row + 1,
            line.style as u8,
            line.visible(columns)
        );
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_cut_by_its_width_and_cannot_control_the_terminal() {
        let visible = |text: &str, columns| Line::plain(text.into()).visible(columns);
        assert_eq!(visible("a計算b", 4), "a計");
        assert_eq!(visible("e\u{301}x", 1), "e\u{301}");
        assert_eq!(visible("a\x1b[2J\r\n\0\x7f\u{9b}b", 80), "a[2Jb");
    }

    #[test]
    fn only_changed_rows_are_written() {
        let before = [Line::plain("one".into()), Line::plain("two".into())];
        let after = [before[0].clone(), Line::styled("two".into(), Style::Reversed)];
        assert_eq!(changes(&before, &before, 80), "");
        assert_eq!(changes(&before, &after, 80), "\x1b[2;1H\x1b[K\x1b[7mtwo\x1b[0m");
    }
}
