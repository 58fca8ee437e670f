//! The resource limit options of `ssirun` and `ssi shell`.

use clap::Args;

#[doc(hidden)]
pub use crate::compat::commands_resource_limits::*;

/// Per-node limits on all processes of a job or session together.
#[derive(Debug, Args)]
pub struct ResourceLimits {
    /// Memory limit per node, such as 500M or 2G. Processes that exceed it are killed.
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    memory: Option<u64>,
    /// CPU limit per node in cores, such as 1.5.
    #[arg(long, value_name = "CORES", value_parser = permille)]
    cpus: Option<u32>,
    /// Limit on processes and threads per node.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    processes: Option<u32>,
}

impl ResourceLimits {
    /// The limits for a task's specification; `None` if nothing is limited.
    pub fn given(&self) -> Option<pm::wire::CgroupLimits> {
        let given = pm::wire::CgroupLimits {
            memory: self.memory.unwrap_or(0),
            cpu_permille: self.cpus.unwrap_or(0),
            processes: self.processes.unwrap_or(0),
            command: 0,
        };
        (given != pm::wire::CgroupLimits::default()).then_some(given)
    }
}

pub(crate) fn bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let shift = match text[digits.len()..].to_uppercase().trim_end_matches("IB").trim_end_matches('B') {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        "T" => 40,
        unit => return Err(format!("unknown unit {unit:?}: use K, M, G or T")),
    };
    let number: f64 = digits.parse().map_err(|_| format!("invalid memory size {text:?}"))?;
    let bytes = number * (1u64 << shift) as f64;
    if (1_048_576.0..1e18).contains(&bytes) { Ok(bytes as u64) } else { Err("the minimum is 1M".into()) }
}

pub(crate) fn permille(text: &str) -> Result<u32, String> {
    let cores: f64 = text.parse().map_err(|_| format!("invalid number of cores {text:?}"))?;
    if (0.01..=10_000.0).contains(&cores) {
        Ok((cores * 1_000.0) as u32)
    } else {
        Err("0.01 at least".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_read_as_people_write_them() {
        let known = [
            ("500M", 500 << 20),
            ("2G", 2 << 30),
            ("1.5g", 3 << 29),
            ("1048576", 1 << 20),
            ("1TiB", 1 << 40),
        ];
        for (text, amount) in known {
            assert_eq!(bytes(text), Ok(amount), "{text}");
        }
        assert!(bytes("7X").is_err() && bytes("").is_err() && bytes("1K").is_err());
        assert_eq!((permille("1.5"), permille("0.25")), (Ok(1_500), Ok(250)));
        assert!(permille("0").is_err() && permille("x").is_err());
    }
}
