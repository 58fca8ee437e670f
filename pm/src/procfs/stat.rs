//! The fields of `/proc/PID/stat`, which count from 1 (proc_pid_stat(5)).

/// One letter: `Z` and `X` have ended.
pub(crate) const STATE: usize = 3;
/// The parent.
pub(crate) const PARENT: usize = 4;
/// The process group.
pub(crate) const GROUP: usize = 5;
/// The session.
pub(crate) const SESSION: usize = 6;
/// The terminal.
pub(crate) const TERMINAL: usize = 7;
/// The group in its foreground.
pub(crate) const FOREGROUND: usize = 8;
/// When it began, clock ticks since boot.
pub(crate) const START_TIME: usize = 22;

/// A parsed `stat` line: the text up to the end of the name, which may hold spaces and parentheses, and the fields after it.
#[derive(Clone, Debug)]
pub(crate) struct StatFields<'a> {
    head: &'a [u8],
    /// From the second on, which is what is left of the name.
    fields: Vec<&'a [u8]>,
}

impl<'a> StatFields<'a> {
    /// `None` if the text is malformed.
    pub(crate) fn parse(text: &'a [u8]) -> Option<StatFields<'a>> {
        let name_end = text.iter().rposition(|&byte| byte == b')')?;
        let (head, rest) = text.split_at(name_end);
        Some(StatFields { head, fields: rest.split(|&byte| byte == b' ').collect() })
    }

    /// The text of a field after the name.
    pub(crate) fn text(&self, field: usize) -> Option<&'a [u8]> {
        self.fields.get(field - 2).copied()
    }

    /// The same as a number.
    pub(crate) fn number(&self, field: usize) -> Option<i64> {
        str::from_utf8(self.text(field)?).ok()?.trim_end().parse().ok()
    }

    /// Changes a field that is there.
    pub(crate) fn set(&mut self, field: usize, text: &'a [u8]) {
        if let Some(place) = self.fields.get_mut(field - 2) {
            *place = text;
        }
    }

    /// The whole text.
    pub(crate) fn join(&self) -> Vec<u8> {
        [self.head, &self.fields.join(&b' ')].concat()
    }
}
