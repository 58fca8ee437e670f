//! Copies the server's messages to the service's log, and keeps those that can explain its end.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};

const MESSAGES_MAX: usize = 3;
const MESSAGE_CHARS_MAX: usize = 300;

/// Returns the last complaints in one line, once `messages` has ended.
pub fn copy(messages: impl Read, mut log: impl Write) -> String {
    let mut kept = VecDeque::new();
    for mut line in BufReader::new(messages).split(b'\n').map_while(Result::ok) {
        if let Some(text) = complaint(&String::from_utf8_lossy(&line)) {
            if kept.len() == MESSAGES_MAX {
                kept.pop_front();
            }
            kept.push_back(text.chars().take(MESSAGE_CHARS_MAX).collect::<String>());
        }
        line.push(b'\n');
        let _ = log.write_all(&line);
    }
    Vec::from(kept).join("; ")
}

/// The text of a grave entry of the server's log, or of a line from the loader or the preloaded library.
fn complaint(line: &str) -> Option<&str> {
    let text = match line.contains(" : epoch ") {
        true if line.contains(" gsh_backtrace ") => return None,
        true => [" :FATAL :", " :MAJ :", " :CRIT :"].iter().find_map(|level| line.split_once(level))?.1,
        // A frame of a backtrace.
        false if line.contains("[0x") => return None,
        false => line.trim_start_matches("ssi: "),
    };
    Some(text.trim()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_is_logged_and_the_last_complaints_are_kept() {
        let entry = |rest| format!("02/01/2027 01:06:25 : epoch 6b : m1 : nfs-ganesha-9[main] {rest}\n");
        let entries = ["f :A :CRIT :old", "f :A :CRIT :cause", "f :A :WARN :noise", "f :A :FATAL :exiting"];
        let text = entries.map(entry).concat() + "/lib/x.so(+0x1)[0x7f]\n\nssi: last\n";
        let mut log = Vec::new();
        assert_eq!(super::copy(text.as_bytes(), &mut log), "cause; exiting; last");
        assert_eq!(log, text.as_bytes());
    }
}
