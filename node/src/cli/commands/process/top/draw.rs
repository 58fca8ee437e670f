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
use crate::cli::commands::process::ps::duration;
use crate::units::format_bytes;
use admin::wire::{Load, Node};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Modifier, Style};
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

/// The node table gets at most the screen's height divided by this.
const NODES_PART: u16 = 3;
/// Characters of the bar that shows how busy a node is.
const BAR: usize = 10;

const KEYS: &str = "q quit  arrows choose  k kill  P M T N sort  n node";

/// Renders one frame.
pub fn draw(frame: &mut Frame, screen: &mut Screen) {
    let area = frame.area();
    let most = (area.height / NODES_PART).max(2);
    let nodes = u16::try_from(screen.nodes.len() + 1).unwrap_or(u16::MAX).min(most);
    let moves = Constraint::Length(screen.moves.len() as u16);
    let parts =
        [Constraint::Length(1), Constraint::Length(nodes), Constraint::Min(1), moves, Constraint::Length(1)];
    let [title, table, list, moves, foot] = Layout::vertical(parts).areas(area);
    frame.render_widget(Paragraph::new(screen.moves.join("\n")), moves);
    frame.render_widget(Paragraph::new(heading(screen)).style(Modifier::BOLD), title);
    frame.render_widget(Paragraph::new(node_lines(screen, usize::from(nodes))), table);
    processes(frame, list, screen);
    frame.render_widget(Paragraph::new(footer(screen)).style(Modifier::REVERSED), foot);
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

fn node_lines(screen: &Screen, room: usize) -> Vec<Line<'static>> {
    let widest = screen.nodes.iter().map(|(node, _)| node.name.chars().count()).max().unwrap_or(0).max(4);
    let head = format!("{:<widest$}  {:<8} {:<15} {:<16}  RUNNABLE", "NODE", "STATE", "CPU", "MEMORY");
    let mut lines = vec![Line::styled(head, Modifier::UNDERLINED)];
    let left = screen.nodes.len().saturating_sub(room.saturating_sub(1));
    // If not all nodes fit, the last line counts the omitted ones.
    let whole = if left > 0 { room.saturating_sub(2) } else { screen.nodes.len() };
    lines.extend(screen.nodes.iter().take(whole).map(|(node, load)| node_line(node, load.as_ref(), widest)));
    if left > 0 {
        lines.push(Line::raw(format!("and {} more nodes: `ssi loads`", screen.nodes.len() - whole)));
    }
    lines
}

fn node_line(node: &Node, load: Option<&Load>, widest: usize) -> Line<'static> {
    let start = format!("{:<widest$}  {:<8} ", node.name, node.state_name());
    let Some(load) = load else { return Line::raw(start) };
    let busy = load.busy_permille.min(1_000) as usize;
    let full = (busy * BAR).div_ceil(1_000);
    let bar: String = (0..BAR).map(|cell| if cell < full { '#' } else { '-' }).collect();
    let memory = format!("{} of {}", format_bytes(load.memory_used), format_bytes(load.memory_total));
    Line::raw(format!("{start}{bar} {:>3}% {memory:<16}  {}", busy / 10, load.runnable))
}

fn processes(frame: &mut Frame, area: Rect, screen: &mut Screen) {
    screen.height = usize::from(area.height.saturating_sub(1));
    screen.top = screen.top.min(screen.shown().count().saturating_sub(screen.height));
    let widest =
        screen.nodes.iter().map(|(node, _)| node.name.chars().count()).max().unwrap_or(0).clamp(4, 16);
    let head = format!(
        "{:>7} {:<widest$} {:<8} S {:>5} {:>7} {:>8} COMMAND",
        "PID", "NODE", "USER", "%CPU", "MEM", "TIME"
    );
    let mut lines = vec![Line::styled(head, Modifier::REVERSED)];
    // Take the name cache out, so that it can be updated while `screen` is borrowed.
    let mut users = std::mem::take(&mut screen.users);
    for row in screen.shown().skip(screen.top).take(screen.height) {
        let node = screen.name_of(row.process.node);
        let text = process_line(row, &node, users.name(row.process.uid), widest);
        let style = if screen.selected == Some(row.process.pid) {
            Modifier::REVERSED.into()
        } else {
            Style::default()
        };
        lines.push(Line::styled(text, style));
    }
    screen.users = users;
    frame.render_widget(Paragraph::new(lines), area);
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
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    fn drawn(screen: &mut Screen, columns: u16, rows: u16) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(columns, rows)).unwrap();
        terminal.draw(|frame| draw(frame, screen)).unwrap();
        let buffer = terminal.backend().buffer();
        let cells: Vec<&str> = buffer.content().iter().map(|cell| cell.symbol()).collect();
        cells.chunks(usize::from(columns)).map(|line| line.concat().trim_end().to_owned()).collect()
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
