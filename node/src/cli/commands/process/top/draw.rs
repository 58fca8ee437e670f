//! Renders `ssi top`: a cluster line, a line for each node, the processes, and the key help.
//!
//! ```text
//!  cluster demo: 3 nodes, 42 processes          by processor
//!  NODE   STATE  CPU             MEMORY
//!  node1  UP     ####------ 38%  1.2G of 7.8G
//!   PID NODE  USER  %CPU   MEM  TIME COMMAND
//!   ...
//!  q quit  k kill ...
//! ```

use super::screen::{ProcessRow, Screen, SortKey};
use super::terminal::{Line, Size, Style};
use crate::cli::commands::process::ps::duration;
use crate::units::format_bytes;
use admin::wire::{Load, Node};

/// The node table gets at most the screen's height divided by this.
const NODES_PART: usize = 3;
/// Characters of the bar that shows how busy a node is.
const BAR: usize = 10;

const KEYS: &str = "q quit  arrows choose  k kill  P M T N sort  n node";

/// Renders one frame, with a line for each row.
pub fn draw(Size { columns, rows }: Size, screen: &mut Screen) -> Vec<Line> {
    let mut lines = vec![Line::styled(heading(screen), Style::Bold)];
    lines.extend(node_lines(screen, (rows / NODES_PART).max(2)));
    let above_footer = rows.saturating_sub(1);
    let room = above_footer.saturating_sub(lines.len() + screen.moves.len()).max(1);
    lines.extend(process_lines(screen, room));
    lines.extend(screen.moves.iter().cloned().map(Line::plain));
    lines.truncate(above_footer);
    lines.push(Line::styled(format!("{:columns$}", footer(screen)), Style::Reversed));
    lines
}

fn heading(screen: &Screen) -> String {
    let order = match screen.order {
        SortKey::Cpu => "processor",
        SortKey::Memory => "memory",
        SortKey::Time => "time",
        SortKey::Pid => "pid",
    };
    let scope = screen.node.map_or_else(|| "all nodes".to_owned(), |node| screen.name_of(node));
    let count = screen.shown().count();
    format!("cluster {}: {count} processes on {scope}, by {order}", screen.cluster)
}

fn node_lines(screen: &Screen, room: usize) -> Vec<Line> {
    let widest = screen.nodes.iter().map(|(node, _)| node.name.chars().count()).max().unwrap_or(0).max(4);
    let head = format!("{:<widest$}  {:<8} {:<15} {:<16}  RUNNABLE", "NODE", "STATE", "CPU", "MEMORY");
    let mut lines = vec![Line::styled(head, Style::Underlined)];
    let left = screen.nodes.len().saturating_sub(room.saturating_sub(1));
    // If not all nodes fit, the last line counts the omitted ones.
    let whole = if left > 0 { room.saturating_sub(2) } else { screen.nodes.len() };
    lines.extend(screen.nodes.iter().take(whole).map(|(node, load)| node_line(node, load.as_ref(), widest)));
    if left > 0 {
        lines.push(Line::plain(format!("and {} more nodes: `ssi loads`", screen.nodes.len() - whole)));
    }
    lines
}

fn node_line(node: &Node, load: Option<&Load>, widest: usize) -> Line {
    let start = format!("{:<widest$}  {:<8} ", node.name, node.state_name());
    let Some(load) = load else { return Line::plain(start) };
    let busy = load.busy_permille.min(1_000) as usize;
    let full = (busy * BAR).div_ceil(1_000);
    let bar: String = (0..BAR).map(|cell| if cell < full { '#' } else { '-' }).collect();
    let memory = format!("{} of {}", format_bytes(load.memory_used), format_bytes(load.memory_total));
    Line::plain(format!("{start}{bar} {:>3}% {memory:<16}  {}", busy / 10, load.runnable))
}

fn process_lines(screen: &mut Screen, room: usize) -> Vec<Line> {
    screen.height = room - 1;
    screen.top = screen.top.min(screen.shown().count().saturating_sub(screen.height));
    let widest =
        screen.nodes.iter().map(|(node, _)| node.name.chars().count()).max().unwrap_or(0).clamp(4, 16);
    let head = format!(
        "{:>7} {:<widest$} {:<8} S {:>5} {:>7} {:>8} COMMAND",
        "PID", "NODE", "USER", "%CPU", "MEM", "TIME"
    );
    let mut lines = vec![Line::styled(head, Style::Reversed)];
    // Take the name cache out, so that it can be updated while `screen` is borrowed.
    let mut users = std::mem::take(&mut screen.users);
    for row in screen.shown().skip(screen.top).take(screen.height) {
        let node = screen.name_of(row.process.node);
        let text = process_line(row, &node, users.name(row.process.uid), widest);
        let style = if screen.selected == Some(row.process.pid) { Style::Reversed } else { Style::Plain };
        lines.push(Line::styled(text, style));
    }
    screen.users = users;
    lines.resize(room, Line::default());
    lines
}

fn process_line(row: &ProcessRow, node: &str, user: &str, widest: usize) -> String {
    let process = &row.process;
    format!(
        "{:>7} {node:<widest$.widest$} {user:<8.8} {} {:>5.1} {:>7} {:>8} {}",
        process.pid,
        process.state,
        row.percent,
        format_bytes(process.resident),
        duration(process.cpu_ms),
        process.command
    )
}

fn footer(screen: &Screen) -> String {
    match &screen.pending_kill {
        Some((pid, command)) => {
            let short: String = command.chars().take(24).collect();
            format!("End {pid} ({short})?  y yes  9 by SIGKILL  any other key: no")
        }
        None if screen.message.is_empty() => KEYS.to_owned(),
        None => screen.message.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::keys::Key;
    use super::super::screen::tests::screen;
    use super::*;

    fn drawn(screen: &mut Screen, columns: usize, rows: usize) -> Vec<String> {
        let lines = draw(Size { columns, rows }, screen);
        assert_eq!(lines.len(), rows);
        lines.iter().map(|line| line.visible(columns).trim_end().to_owned()).collect()
    }

    #[test]
    fn all_of_it_fits_on_a_small_terminal() {
        let mut screen = screen();
        let lines = drawn(&mut screen, 80, 24);
        assert_eq!(lines[0], "cluster test: 3 processes on all nodes, by processor");
        assert!(lines[2].starts_with("node1  UP       #####-----  50%"), "{lines:#?}");
        assert!(lines[4].ends_with("COMMAND") && lines[5].contains("40000 node2"), "{lines:#?}");
        assert!(lines[5].ends_with("program 40000"), "{lines:#?}");
        assert_eq!(lines[23], KEYS);
        screen.press(Key::Down);
        screen.press(Key::Char('k'));
        assert!(drawn(&mut screen, 80, 24)[23].starts_with("End 40000 (program 40000)?  y yes"));
    }

    #[test]
    fn no_size_is_too_small() {
        for (columns, rows) in [(1, 1), (10, 3), (80, 5), (300, 100)] {
            drawn(&mut screen(), columns, rows);
        }
    }
}
