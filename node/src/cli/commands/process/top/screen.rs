//! The display state of `ssi top` and its key handling, without I/O.
//!
//! Invariant: the selection follows its process wherever its line moves, and no process is killed without confirmation.

use super::keys::Key;
use super::poller::{PollResult, Snapshot};
use crate::cli::commands::process::ps::percent;
use crate::cli::commands::process::ps::process_list::UserNames;
use admin::wire::{Load, Node, Process};
use rustix::process::Signal;
use std::collections::HashMap;

const MOVES_SHOWN: usize = 3;

/// The sort key of the process list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortKey {
    /// CPU use between the last two snapshots.
    #[default]
    Cpu,
    /// Resident memory.
    Memory,
    /// Total CPU time.
    Time,
    Pid,
}

/// An action that the caller must perform for a key press.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyAction {
    /// Exit the program.
    Quit,
    /// Suspend (^Z).
    Suspend,
    /// Send a signal to a process.
    Kill { pid: u32, signal: Signal },
}

/// One process, and how busy it is.
#[derive(Debug)]
pub struct ProcessRow {
    pub process: Process,
    /// CPU use as a percentage of one core.
    pub percent: f64,
}

/// The latest snapshot, with the sort order, filter and selection.
#[derive(Debug, Default)]
pub struct Screen {
    /// The nodes and their loads.
    pub nodes: Vec<(Node, Option<Load>)>,
    /// The latest migrations, one line each.
    pub moves: Vec<String>,
    /// The cluster's name.
    pub cluster: String,
    /// All processes, sorted.
    rows: Vec<ProcessRow>,
    pub order: SortKey,
    /// Only the processes of this node are shown.
    pub node: Option<u32>,
    /// The selected process.
    pub selected: Option<u32>,
    /// The first line of the list that is on the screen.
    pub top: usize,
    /// The list's visible height, set by `draw`.
    pub height: usize,
    /// The pid and command of a process whose kill awaits confirmation.
    pub pending_kill: Option<(u32, String)>,
    /// The status line.
    pub message: String,
    /// Names of users.
    pub users: UserNames,
}

impl Screen {
    /// Applies a poll result.
    pub fn apply(&mut self, update: PollResult) {
        match update {
            Ok(snapshot) => self.update(*snapshot),
            Err(why) => self.message = why,
        }
    }

    fn update(&mut self, snapshot: Snapshot) {
        let Snapshot { table, loads, census: list, moves } = snapshot;
        self.moves = moves
            .iter()
            .rev()
            .take(MOVES_SHOWN)
            .rev()
            .map(crate::cli::commands::process::migrate::summary)
            .collect();
        let before: HashMap<(u32, u32), (u64, u64)> =
            self.rows.iter().map(|row| used(&row.process)).collect();
        let row = |process: Process| {
            let (key, (cpu, age)) = used(&process);
            let percent = match before.get(&key) {
                Some((cpu_before, age_before)) if *age_before < age => {
                    percent(cpu.saturating_sub(*cpu_before), age - age_before)
                }
                _ => percent(cpu, age),
            };
            ProcessRow { process, percent }
        };
        self.rows = list.rows.into_iter().map(row).collect();
        self.cluster.clone_from(&table.cluster);
        self.message = match list.silent.is_empty() {
            true => String::new(),
            false => {
                let names: Vec<String> = list.silent.iter().map(|node| table.name_of(*node)).collect();
                format!("{} does not answer", names.join(", "))
            }
        };
        let load = |node: &Node| loads.iter().find(|load| load.node == node.id).cloned();
        self.nodes = table
            .nodes
            .into_iter()
            .map(|node| (load(&node), node))
            .map(|(load, node)| (node, load))
            .collect();
        self.sort();
    }

    fn sort(&mut self) {
        match self.order {
            SortKey::Cpu => self
                .rows
                .sort_by(|a, b| b.percent.total_cmp(&a.percent).then(a.process.pid.cmp(&b.process.pid))),
            SortKey::Memory => {
                self.rows.sort_by_key(|row| (std::cmp::Reverse(row.process.resident), row.process.pid))
            }
            SortKey::Time => {
                self.rows.sort_by_key(|row| (std::cmp::Reverse(row.process.cpu_ms), row.process.pid))
            }
            SortKey::Pid => self.rows.sort_by_key(|row| row.process.pid),
        }
    }

    /// The processes to be shown.
    pub fn shown(&self) -> impl Iterator<Item = &ProcessRow> {
        self.rows.iter().filter(|row| self.node.is_none_or(|node| row.process.node == node))
    }

    /// The selected process's index in the shown list.
    pub fn selected_index(&self) -> Option<usize> {
        let chosen = self.selected?;
        self.shown().position(|row| row.process.pid == chosen)
    }

    /// The name of a node.
    pub fn name_of(&self, id: u32) -> String {
        let node = self.nodes.iter().find(|(node, _)| node.id == id);
        node.map_or_else(|| id.to_string(), |(node, _)| node.name.clone())
    }

    /// Sets the status line.
    pub fn set_message(&mut self, message: String) {
        self.message = message;
    }

    /// Handles a key press.
    pub fn press(&mut self, key: Key) -> Option<KeyAction> {
        if let Some((pid, _)) = self.pending_kill.take() {
            let signal = match key {
                Key::Char('y' | 'Y') => Signal::TERM,
                Key::Char('9') => Signal::KILL,
                _ => return None,
            };
            return Some(KeyAction::Kill { pid, signal });
        }
        let page = self.height.max(1).cast_signed();
        match key {
            Key::Char('q' | 'Q' | '\x03') => return Some(KeyAction::Quit),
            Key::Char('\x1a') => return Some(KeyAction::Suspend),
            Key::Char('P') => self.order_by(SortKey::Cpu),
            Key::Char('M') => self.order_by(SortKey::Memory),
            Key::Char('T') => self.order_by(SortKey::Time),
            Key::Char('N') => self.order_by(SortKey::Pid),
            Key::Char('n') => self.next_node(),
            Key::Char('k') => self.confirm_kill(),
            Key::Up => self.move_selection(-1),
            Key::Down => self.move_selection(1),
            Key::PageUp => self.move_selection(-page),
            Key::PageDown => self.move_selection(page),
            _ => {}
        }
        None
    }

    fn order_by(&mut self, order: SortKey) {
        self.order = order;
        self.top = 0;
        self.sort();
    }

    fn next_node(&mut self) {
        let after = self.node.unwrap_or(0);
        self.node = self.nodes.iter().map(|(node, _)| node.id).filter(|id| *id > after).min();
        self.top = 0;
    }

    fn confirm_kill(&mut self) {
        match self.selected_index().and_then(|index| self.shown().nth(index)) {
            Some(row) => self.pending_kill = Some((row.process.pid, row.process.command.clone())),
            None => self.message = "choose a process first, with the arrows".into(),
        }
    }

    /// Moves the selection. With none yet, selects the first visible line.
    fn move_selection(&mut self, by: isize) {
        let last = self.shown().count().saturating_sub(1);
        let index = match self.selected_index() {
            Some(index) => index.saturating_add_signed(by).min(last),
            None => self.top.min(last),
        };
        let chosen = self.shown().nth(index).map(|row| row.process.pid);
        self.selected = chosen;
        self.follow(index);
    }

    fn follow(&mut self, index: usize) {
        let height = self.height.max(1);
        self.top = self.top.clamp((index + 1).saturating_sub(height), index);
    }
}

/// A process's identity (node, pid), and its CPU time and age.
fn used(process: &Process) -> ((u32, u32), (u64, u64)) {
    ((process.node, process.pid), (process.cpu_ms, process.age_ms))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::cli::commands::process::ps::process_list::ProcessList;
    use admin::wire::View;

    /// Two nodes; node 2's only process was busy for the whole of the last second.
    pub fn screen() -> Screen {
        let node =
            |id| Node { id, name: format!("node{id}"), cpus: 2, memory_bytes: 8 << 30, ..Node::default() };
        let process = |node, pid, cpu_ms, age_ms, resident| Process {
            node,
            pid,
            cpu_ms,
            age_ms,
            resident,
            state: "S".into(),
            command: format!("program {pid}"),
            ..Process::default()
        };
        let look = |rows| {
            let table = View { cluster: "test".into(), nodes: vec![node(1), node(2)], ..View::default() };
            let load = Load { node: 1, busy_permille: 500, cpus: 2, ..Load::default() };
            let list = ProcessList { rows, ..ProcessList::default() };
            Ok(Box::new(Snapshot { table, loads: vec![load], census: list, moves: Vec::new() }))
        };
        let mut screen = Screen { height: 2, ..Screen::default() };
        screen.apply(look(vec![
            process(1, 20_000, 9_000, 10_000, 5 << 20),
            process(2, 40_000, 0, 10_000, 9 << 20),
        ]));
        screen.apply(look(vec![
            process(1, 20_000, 9_000, 11_000, 5 << 20),
            process(1, 20_001, 0, 100, 1 << 20),
            process(2, 40_000, 1_000, 11_000, 9 << 20),
        ]));
        screen
    }

    fn pids(screen: &Screen) -> Vec<u32> {
        screen.shown().map(|row| row.process.pid).collect()
    }

    #[test]
    fn the_busiest_since_the_last_look_is_first() {
        let mut screen = screen();
        assert_eq!(pids(&screen), [40_000, 20_000, 20_001]);
        assert_eq!(screen.shown().next().unwrap().percent, 100.0);
        for (key, first) in [('T', 20_000), ('M', 40_000), ('N', 20_000)] {
            assert_eq!(screen.press(Key::Char(key)), None);
            assert_eq!(pids(&screen)[0], first, "{key}");
        }
    }

    #[test]
    fn one_node_after_the_other_is_shown() {
        let mut screen = screen();
        let mut seen = Vec::new();
        for _ in 0..3 {
            screen.press(Key::Char('n'));
            seen.push(pids(&screen).len());
        }
        assert_eq!(seen, [2, 1, 3]);
    }

    #[test]
    fn nothing_is_killed_without_a_yes() {
        let mut screen = screen();
        screen.press(Key::Char('k'));
        assert!(screen.pending_kill.is_none() && screen.message.contains("choose"));
        screen.press(Key::Down);
        screen.press(Key::Down);
        for (reply, change) in [
            (Key::Char('n'), None),
            (Key::Char('y'), Some(KeyAction::Kill { pid: 20_000, signal: Signal::TERM })),
            (Key::Char('9'), Some(KeyAction::Kill { pid: 20_000, signal: Signal::KILL })),
        ] {
            assert_eq!(screen.press(Key::Char('k')), None);
            assert_eq!(screen.press(reply), change);
        }
        assert_eq!(screen.press(Key::Char('q')), Some(KeyAction::Quit));
    }

    #[test]
    fn the_list_follows_the_choice() {
        let mut screen = screen();
        for _ in 0..9 {
            screen.press(Key::Down);
        }
        assert_eq!((screen.selected, screen.top), (Some(20_001), 1));
        screen.press(Key::PageUp);
        assert_eq!((screen.selected, screen.top), (Some(40_000), 0));
    }
}
