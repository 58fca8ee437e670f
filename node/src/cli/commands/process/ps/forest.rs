//! Lays processes out as trees, in the style of `ps --forest`.
//!
//! Invariant: every row appears exactly once, even if the parent links are inconsistent.

use admin::wire::Process;
use std::collections::HashMap;

/// The indices of `rows` in display order, each with the tree prefix for its command.
pub fn forest(rows: &[Process]) -> Vec<(usize, String)> {
    let indices: HashMap<u32, usize> = rows.iter().enumerate().map(|(index, row)| (row.pid, index)).collect();
    let mut children: Vec<Vec<usize>> = vec![Vec::new(); rows.len()];
    let mut roots = Vec::new();
    for (index, row) in rows.iter().enumerate() {
        match indices.get(&row.parent) {
            Some(parent) if *parent != index => children[*parent].push(index),
            _ => roots.push(index),
        }
    }
    let mut shown = vec![false; rows.len()];
    let mut order = Vec::with_capacity(rows.len());
    for root in roots {
        show(root, &children, &mut shown, &mut order);
    }
    // Rows read at different times can form a parent cycle.
    for index in 0..rows.len() {
        if !shown[index] {
            show(index, &children, &mut shown, &mut order);
        }
    }
    order
}

/// The longest prefix. Deeper processes are not indented further.
const PREFIX_MAX: usize = 90;

/// Lays out one tree. Iterative, because a chain may be as long as the process list.
fn show(root: usize, children: &[Vec<usize>], shown: &mut [bool], order: &mut Vec<(usize, String)>) {
    let mut waiting = vec![(root, String::new(), String::new())];
    while let Some((index, stem, below)) = waiting.pop() {
        if std::mem::replace(&mut shown[index], true) {
            continue;
        }
        order.push((index, stem));
        for (nth, child) in children[index].iter().enumerate().rev() {
            let deeper = match nth + 1 == children[index].len() {
                _ if below.len() >= PREFIX_MAX => "",
                true => "   ",
                false => "|  ",
            };
            waiting.push((*child, format!("{below}\\_ "), format!("{below}{deeper}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drawn(family: &[(u32, u32)]) -> Vec<String> {
        let row = |&(pid, parent): &(u32, u32)| Process { pid, parent, ..Process::default() };
        let rows: Vec<Process> = family.iter().map(row).collect();
        forest(&rows).into_iter().map(|(index, stem)| format!("{stem}{}", rows[index].pid)).collect()
    }

    #[test]
    fn children_stand_below_their_parents() {
        let family = [(10, 1), (11, 10), (12, 10), (13, 11), (20, 1)];
        assert_eq!(drawn(&family), ["10", "\\_ 11", "|  \\_ 13", "\\_ 12", "20"]);
    }

    #[test]
    fn a_circle_loses_nobody() {
        assert_eq!(drawn(&[(5, 6), (6, 5), (7, 7)]), ["7", "5", "\\_ 6"]);
    }

    #[test]
    fn a_long_chain_is_shown() {
        let chain: Vec<(u32, u32)> = (2..3_000).map(|pid| (pid, pid - 1)).collect();
        assert_eq!(drawn(&chain).len(), chain.len());
    }
}
