//! Formats a result as one line: `launch.true64   ours 21.3ms   peer hydra 18.9ms   ratio 1.13   target <=1.20   ok`.
//!
//! Invariant: the ratio is always ours divided by the peer's, whatever the unit. A result without a peer may have an absolute
//! limit instead.

use std::fmt;

use crate::blocks::{BlockMeasurements, MedianAndRange};

/// The unit of a result. Values are stored in the base unit, and scaled for printing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Durations: values are microseconds.
    Micros,
    /// Operations a second.
    PerSecond,
    /// Throughput: values are MiB a second.
    MibPerSecond,
    /// A plain number.
    Count,
    /// Memory: values are KiB.
    Kib,
}

/// The goal for the ratio, or for our value itself.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum PerformanceGoal {
    /// The result is informational.
    None,
    /// The maximum ratio to the peer, for durations.
    AtMost(f64),
    /// The minimum ratio to the peer, for rates.
    AtLeast(f64),
    /// The maximum of our value, in the result's unit, where there is no peer.
    Limit(f64),
    /// The minimum of our value, in the result's unit.
    Least(f64),
}

/// A benchmark result, with its peer's and its target.
#[derive(Debug, Clone, PartialEq)]
pub struct BenchmarkResult {
    /// A dotted name: area, workload, statistic.
    pub name: String,
    /// SSI's values.
    pub ours: MedianAndRange,
    /// The peer's name and values; `None` where there is nothing to compare with.
    pub peer: Option<(String, MedianAndRange)>,
    /// The unit of both sides.
    pub unit: Unit,
    /// The goal that decides whether the result is printed as `ok` or as `short` (missed).
    pub target: PerformanceGoal,
}

impl BenchmarkResult {
    /// The result of alternating blocks. `None` if there are none.
    pub fn of(
        name: &str,
        blocks: &BlockMeasurements,
        peer: &str,
        unit: Unit,
        target: PerformanceGoal,
    ) -> Option<Self> {
        let (ours, theirs) = (MedianAndRange::of(&blocks.ours)?, MedianAndRange::of(&blocks.peer)?);
        Some(Self { name: name.to_owned(), ours, peer: Some((peer.to_owned(), theirs)), unit, target })
    }

    /// A result without a peer. `None` if there are no values.
    pub fn alone(name: &str, values: &[f64], unit: Unit) -> Option<Self> {
        let ours = MedianAndRange::of(values)?;
        Some(Self { name: name.to_owned(), ours, peer: None, unit, target: PerformanceGoal::None })
    }

    /// Replaces the target.
    pub fn with_target(self, target: PerformanceGoal) -> Self {
        Self { target, ..self }
    }

    /// Our median divided by the peer's. `None` without a peer, or if its median is 0.
    pub fn ratio(&self) -> Option<f64> {
        let (_, peer) = self.peer.as_ref()?;
        (peer.median != 0.0).then(|| self.ours.median / peer.median)
    }

    /// Whether the target is met; `None` if there is none, or no ratio for it.
    pub fn is_met(&self) -> Option<bool> {
        match self.target {
            PerformanceGoal::None => None,
            PerformanceGoal::AtMost(limit) => Some(self.ratio()? <= limit),
            PerformanceGoal::AtLeast(limit) => Some(self.ratio()? >= limit),
            PerformanceGoal::Limit(limit) => Some(self.ours.median <= limit),
            PerformanceGoal::Least(limit) => Some(self.ours.median >= limit),
        }
    }

    /// Formats the range of each side's blocks.
    pub fn spread(&self) -> String {
        let range = |spread: &MedianAndRange| {
            let (least, greatest) = (self.unit.shown(spread.least), self.unit.shown(spread.greatest));
            format!("{least}..{greatest} ({:.0} %)", spread.relative() * 100.0)
        };
        match &self.peer {
            Some((name, peer)) => format!("spread ours {}   {name} {}", range(&self.ours), range(peer)),
            None => format!("spread ours {}", range(&self.ours)),
        }
    }
}

impl fmt::Display for BenchmarkResult {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}   ours {}", self.name, self.unit.shown(self.ours.median))?;
        if let Some((name, peer)) = &self.peer {
            write!(out, "   peer {name} {}", self.unit.shown(peer.median))?;
        }
        if let Some(ratio) = self.ratio() {
            write!(out, "   ratio {ratio:.2}")?;
        }
        match self.target {
            PerformanceGoal::None => {}
            PerformanceGoal::AtMost(limit) => write!(out, "   target <={limit:.2}")?,
            PerformanceGoal::AtLeast(limit) => write!(out, "   target >={limit:.2}")?,
            PerformanceGoal::Limit(limit) => write!(out, "   target <={}", self.unit.shown(limit))?,
            PerformanceGoal::Least(limit) => write!(out, "   target >={}", self.unit.shown(limit))?,
        }
        match self.is_met() {
            Some(true) => write!(out, "   ok"),
            Some(false) => write!(out, "   short"),
            None => Ok(()),
        }
    }
}

impl Unit {
    /// Formats a value in a readable unit.
    pub fn shown(self, value: f64) -> String {
        match self {
            Self::Micros if value.abs() >= 1e6 => format!("{:.2}s", value / 1e6),
            Self::Micros if value.abs() >= 1e4 => format!("{:.1}ms", value / 1e3),
            Self::Micros if value.abs() >= 1.0 => format!("{value:.1}us"),
            Self::Micros => format!("{:.1}ns", value * 1e3),
            Self::PerSecond if value.abs() >= 100.0 => format!("{value:.0}/s"),
            Self::PerSecond => format!("{value:.1}/s"),
            Self::MibPerSecond => format!("{value:.0}MiB/s"),
            Self::Count => format!("{value:.3}"),
            Self::Kib => format!("{value:.1}KiB"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(ours: f64, peer: f64, unit: Unit, target: PerformanceGoal) -> BenchmarkResult {
        let blocks = BlockMeasurements { ours: vec![ours; 5], peer: vec![peer; 5] };
        BenchmarkResult::of("fabric.tcp.call64.p50", &blocks, "bare-tcp", unit, target).unwrap()
    }

    #[test]
    fn the_line_reads_exactly_so() {
        let line = figure(21.3, 18.9, Unit::Micros, PerformanceGoal::AtMost(1.3)).to_string();
        let wanted =
            "fabric.tcp.call64.p50   ours 21.3us   peer bare-tcp 18.9us   ratio 1.13   target <=1.30   ok";
        assert_eq!(line, wanted);
    }

    #[test]
    fn a_missed_target_is_short_in_both_directions() {
        assert!(
            figure(30.0, 10.0, Unit::Micros, PerformanceGoal::AtMost(1.3))
                .to_string()
                .ends_with("target <=1.30   short")
        );
        assert!(
            figure(5.0, 10.0, Unit::PerSecond, PerformanceGoal::AtLeast(0.8)).to_string().ends_with("short")
        );
        assert!(
            figure(9.0, 10.0, Unit::PerSecond, PerformanceGoal::AtLeast(0.8)).to_string().ends_with("ok")
        );
    }

    #[test]
    fn the_verdict_is_on_the_ratio_and_not_on_its_rounding() {
        assert_eq!(figure(130.4, 100.0, Unit::Micros, PerformanceGoal::AtMost(1.3)).is_met(), Some(false));
        assert_eq!(figure(1.0, 0.0, Unit::Micros, PerformanceGoal::AtMost(1.3)).is_met(), None);
    }

    #[test]
    fn a_figure_without_target_or_peer_has_no_verdict() {
        let line = figure(2_000.0, 1_000.0, Unit::MibPerSecond, PerformanceGoal::None).to_string();
        assert!(line.ends_with("ours 2000MiB/s   peer bare-tcp 1000MiB/s   ratio 2.00"), "{line}");
        let alone =
            BenchmarkResult::alone("pm.kill.remote.p50", &[120.0, 130.0, 140.0], Unit::Micros).unwrap();
        assert_eq!(alone.to_string(), "pm.kill.remote.p50   ours 130.0us");
        assert_eq!(alone.spread(), "spread ours 120.0us..140.0us (15 %)");
    }

    #[test]
    fn a_figure_without_a_peer_may_have_a_limit() {
        let alone =
            |value: f64| BenchmarkResult::alone("fabric.idle_peer.kib", &[value; 5], Unit::Kib).unwrap();
        let line = alone(31.24).with_target(PerformanceGoal::Limit(48.0)).to_string();
        assert_eq!(line, "fabric.idle_peer.kib   ours 31.2KiB   target <=48.0KiB   ok");
        assert_eq!(alone(48.1).with_target(PerformanceGoal::Limit(48.0)).is_met(), Some(false));
        assert_eq!(alone(1.0).with_target(PerformanceGoal::AtMost(2.0)).is_met(), None);
    }

    #[test]
    fn values_are_printed_in_a_fitting_unit() {
        let shown = [0.05, 21.3, 19_000.0, 2_500_000.0].map(|value| Unit::Micros.shown(value));
        assert_eq!(shown, ["50.0ns", "21.3us", "19.0ms", "2.50s"]);
    }
}
