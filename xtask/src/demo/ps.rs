//! Parses the output of `ps -ef`.
//!
//! A process is matched by the first word of its command, so `ssirun .. heat` does not count as `heat`.

/// One row of `ps -ef`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PsRow {
    pub pid: u32,
    /// The command line.
    pub command: String,
    /// The row as it was printed.
    pub line: String,
}

impl PsRow {
    /// True if the process runs the program of this name.
    pub fn runs(&self, name: &str) -> bool {
        let first = self.command.split_whitespace().next().unwrap_or("");
        first.rsplit('/').next() == Some(name)
    }
}

/// The rows after the header.
pub fn parse(text: &str) -> Vec<PsRow> {
    text.lines().filter_map(row).collect()
}

/// `UID PID PPID C STIME TTY TIME CMD`
fn row(line: &str) -> Option<PsRow> {
    let mut rest = line;
    let mut cell = || {
        let (cell, after) = rest.trim_start().split_once(' ')?;
        rest = after;
        Some(cell)
    };
    let pid = (cell()?, cell()?.parse().ok()?).1;
    for _ in 2..7 {
        cell()?;
    }
    Some(PsRow { pid, command: rest.trim().to_owned(), line: line.trim_end().to_owned() })
}

/// The processes that run the program of this name, sorted by pid.
pub fn running<'a>(rows: &'a [PsRow], name: &str) -> Vec<&'a PsRow> {
    let mut found: Vec<&PsRow> = rows.iter().filter(|row| row.runs(name)).collect();
    found.sort_by_key(|row| row.pid);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const PS: &str = "\
UID          PID    PPID  C STIME TTY          TIME CMD
root           1       0  0 15:10 ?        00:00:00 ssi-init
root       16390       1 12 Nov21 ?        00:00:03 /ssi/demo/heat -s 800
nobody     32770       1 12 15:10 pts/0    00:00:03 ssirun -n 6 /ssi/demo/heat -s 800
root       16388       1 12 15:10 ?        00:00:03 /ssi/demo/heat -s 800
root       16391       1 12 15:10 ?        00:00:03 [heat]
";

    #[test]
    fn rows_are_read_and_chosen_by_their_program() {
        let all = parse(PS);
        assert_eq!(all.len(), 5);
        assert_eq!(running(&all, "heat").iter().map(|row| row.pid).collect::<Vec<_>>(), [16388, 16390]);
        assert_eq!(running(&all, "ssirun").len(), 1);
        assert_eq!(all[1].command, "/ssi/demo/heat -s 800");
    }

    #[test]
    fn what_is_no_row_is_left_out() {
        assert!(parse("").is_empty() && parse("error: no /proc\n").is_empty());
    }
}
