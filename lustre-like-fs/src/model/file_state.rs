//! The states of a file in a node's cache. The cache admits I/O by this table, and the leader grants and revokes by it.

use dlm::Mode;

/// What a node's lock on a file allows. docs/design/cache.md has the details.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FileState {
    Unlocked,
    Reading,
    Writing,
    Ranges,
    Caching,
    Exclusive,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FileEvent {
    Read,
    Write,
    /// A write within a range that the node has locked, or asks for.
    RangeWrite,
    /// The kernel fills pages that no mapping can store into, or a reader attempts to cache beside a writer.
    Fill,
    /// A truncation, a fill of writable pages, or a sole writer's attempt to buffer.
    Own,
    /// Another node enters this state.
    Other(FileState),
    /// The leader's grant arrives. It may have been overtaken by that of a stronger lock.
    Granted(FileState),
    /// The file is closed and flushed, and the node has stopped making changes.
    Idle,
}

impl FileState {
    pub fn of(mode: Mode, has_ranges: bool) -> FileState {
        match mode {
            _ if has_ranges => FileState::Ranges,
            Mode::NL => FileState::Unlocked,
            Mode::CR => FileState::Reading,
            Mode::CW => FileState::Writing,
            Mode::PR => FileState::Caching,
            _ => FileState::Exclusive,
        }
    }

    pub fn mode(self) -> Mode {
        match self {
            FileState::Unlocked => Mode::NL,
            FileState::Reading => Mode::CR,
            FileState::Writing | FileState::Ranges => Mode::CW,
            FileState::Caching => Mode::PR,
            FileState::Exclusive => Mode::EX,
        }
    }

    /// The state that the node must reach before `event` can happen, or has after a grant or a pause.
    pub fn after(self, event: FileEvent) -> FileState {
        use {FileEvent::*, FileState::*};
        match (self, event) {
            (_, Other(Unlocked))
            | (Reading, Other(Reading | Writing | Caching))
            | (Writing, Read | Other(Reading | Writing))
            | (Caching, Read | Other(Reading | Caching))
            | (Ranges, Other(Ranges) | Granted(Writing)) => self,
            (_, Granted(new)) if new.mode().covers(self.mode()) => new,
            (Exclusive, Idle) => Caching,
            (_, Granted(_) | Idle) => self,
            (_, Other(_)) => Unlocked,
            (Exclusive, _) | (_, Own) => Exclusive,
            (_, Read) => Reading,
            (_, Write) => Writing,
            (_, RangeWrite) => Ranges,
            (_, Fill) => Caching,
        }
    }

    pub fn allows(self, event: FileEvent) -> bool {
        self.after(event) == self
    }
}

#[cfg(test)]
mod tests {
    use super::{FileEvent::*, FileState::*, *};

    const STATES: [FileState; 6] = [Unlocked, Reading, Writing, Ranges, Caching, Exclusive];

    #[test]
    fn the_design_page_prints_the_table() {
        let mut table = String::new();
        for state in STATES {
            let cell = |next: FileState| if next == state { "stays".into() } else { format!("{next:?}") };
            let own = [Read, Write, RangeWrite, Fill, Own].map(|event| cell(state.after(event))).join(" | ");
            let ends = STATES.iter().filter(|other| !state.allows(Other(**other)));
            let ends = Vec::from_iter(ends.map(|other| format!("{other:?}"))).join(", ");
            table += &format!("| {state:?} | {:?} | {own} | {ends} |\n", state.mode());
        }
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/design/cache.md"));
        assert!(page.unwrap().contains(&format!("---|\n{table}\n")), "the page should have:\n{table}");
    }

    /// Older leaders decide by the modes.
    #[test]
    fn states_go_together_as_their_modes_do() {
        for (one, other) in STATES.into_iter().flat_map(|one| STATES.map(|other| (one, other))) {
            assert_eq!(FileState::of(one.mode(), one == Ranges), one);
            assert_eq!(one.allows(Other(other)), other.allows(Other(one)));
            if one != Ranges && other != Ranges {
                assert_eq!(
                    one.allows(Other(other)),
                    one.mode().goes_with(other.mode()),
                    "{one:?}, {other:?}"
                );
            }
        }
    }
}
