//! Parses `/proc/PID/status`, and the other files of `name: value` lines, such as `fdinfo` and `meminfo`.
//!
//! procfs-core is not used: it allocates for every line, while each trapped system call waits for this file. It also
//! rejects the whole file if a process has given itself a name that is not UTF-8.

/// The text of such a file. It is empty if the file could not be read, and then has no fields.
#[derive(Debug, Default)]
pub struct StatusFile(pub String);

/// The decimal numbers at the start of a field's value.
pub fn ids(value: &str) -> impl Iterator<Item = u32> {
    value.split_ascii_whitespace().map_while(|word| word.parse().ok())
}

/// A value that is a set of signals or capabilities.
pub fn mask(value: &str) -> Option<u64> {
    u64::from_str_radix(value, 16).ok()
}

/// The values of these fields, in one pass over the text. That of a missing field is empty.
pub fn fields<'a, const N: usize>(text: &'a str, names: [&str; N]) -> [&'a str; N] {
    let mut values = [""; N];
    find(text, &names, &mut values);
    values
}

fn find<'a>(text: &'a str, names: &[&str], values: &mut [&'a str]) {
    let mut missing = names.len();
    // The kernel escapes line breaks in a process's name, so the name cannot pose as another field.
    for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
        if let Some(index) =
            names.iter().position(|wanted| *wanted == name).filter(|index| values[*index].is_empty())
        {
            values[index] = value.trim();
            missing -= usize::from(!values[index].is_empty());
            if missing == 0 {
                return;
            }
        }
    }
}

impl StatusFile {
    /// Takes a file's bytes, which need not be UTF-8.
    pub fn new(bytes: Vec<u8>) -> StatusFile {
        StatusFile(
            String::from_utf8(bytes)
                .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()),
        )
    }

    /// A field's value; empty if there is no such field.
    pub fn field(&self, name: &str) -> &str {
        fields(&self.0, [name])[0]
    }

    /// The first word of a field; 0 if there is none.
    pub fn number(&self, name: &str, radix: u32) -> u64 {
        let word = self.field(name).split_ascii_whitespace().next().unwrap_or_default();
        u64::from_str_radix(word, radix).unwrap_or(0)
    }

    /// The ids in a field such as `Uid`, `Groups` or `NSpid`.
    pub fn ids(&self, name: &str) -> impl Iterator<Item = u32> + use<'_> {
        ids(self.field(name))
    }

    /// The set in a field such as `SigIgn` or `CapEff`.
    pub fn mask(&self, name: &str) -> Option<u64> {
        mask(self.field(name))
    }

    /// True if all threads have exited. A process whose main thread alone has exited is shown as a zombie too.
    pub fn has_ended(&self) -> bool {
        let [state, threads] = fields(&self.0, ["State", "Threads"]);
        state.starts_with('Z') && threads == "1"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mask_is_found_by_its_name() {
        let status = StatusFile::new(b"Name:\tx\xff\nSigIgn:\t0000000000001000\nCapEff:\tnone\n".into());
        for (name, mask) in [("SigIgn", Some(0x1000)), ("CapEff", None), ("SigBlk", None), ("Sig", None)] {
            assert_eq!(status.mask(name), mask, "{name}");
        }
    }

    #[test]
    fn a_name_does_not_pose_as_a_field() {
        let status = StatusFile("Name:\tUid:\\n0\nUid:\t7\t0\t0\t0\nGroups:\t \nVmPin:\t  12 kB\n".into());
        assert_eq!(Vec::from_iter(status.ids("Uid")), [7, 0, 0, 0]);
        assert_eq!(fields(&status.0, ["VmPin", "Groups", "Name"]), ["12 kB", "", "Uid:\\n0"]);
        assert_eq!((status.number("VmPin", 10), status.number("VmLck", 10)), (12, 0));
    }

    #[test]
    fn a_zombie_with_running_threads_has_not_ended() {
        let has_ended =
            |state, threads| StatusFile(format!("State:\t{state}\nThreads:\t{threads}\n")).has_ended();
        assert!(has_ended("Z (zombie)", 1) && !has_ended("Z (zombie)", 12) && !has_ended("S (sleeping)", 1));
    }

    proptest::proptest! {
        #[test]
        fn a_field_is_the_first_value_with_its_name(lines in proptest::collection::vec(("[ab]{1,2}", "[0-9:é]{1,4}"), 0..8)) {
            let text: String = lines.iter().map(|(name, value)| format!("{name}:\t{value}\n")).collect();
            let names = ["a", "b", "ab"];
            let first = |wanted| lines.iter().find(|(name, _)| name == wanted).map_or("", |(_, value)| value);
            assert_eq!(fields(&text, names), names.map(first));
        }
    }
}
