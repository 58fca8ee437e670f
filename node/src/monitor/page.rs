//! The status page: HTML with inline SVG, no script and no outside asset.

use super::sample::{GraphHistory, POINTS_MAX, Sample, busy_cores};
use crate::client::addresses::AddressState;
use crate::client::files::leader;
use crate::client::jobs::JobRow;
use crate::units::format_bytes;
use lustre_like_fs::health::HealthLevel;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

const STYLE: &str = include_str!("page.css");
/// The most jobs that the page lists.
const JOBS_MAX: usize = 200;
const GRAPH_WIDTH: usize = 2 * (POINTS_MAX - 1);
const GRAPH_HEIGHT: f64 = 26.0;

/// Markup. Text gets into it only through [`text`].
struct Html(String);

fn text(text: impl ToString) -> Html {
    let escaped = text.to_string().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    Html(escaped.replace('"', "&quot;"))
}

fn status(is_good: bool, words: &str) -> Html {
    Html(format!("<span class={}>{}</span>", if is_good { "good" } else { "bad" }, text(words).0))
}

/// Draws a graph, with the newest point at the right edge and the value `top` at the upper edge.
fn graph(points: &VecDeque<f64>, top: f64) -> Html {
    let top = points.iter().copied().fold(top.max(1.0), f64::max);
    let left = 2 * (POINTS_MAX - points.len());
    let point =
        |(at, value): (usize, &f64)| format!("{},{:.1} ", left + 2 * at, GRAPH_HEIGHT * (1.0 - value / top));
    let line: String = points.iter().enumerate().map(point).collect();
    Html(format!(
        "<svg width={GRAPH_WIDTH} height={GRAPH_HEIGHT} role=img aria-label=history>\
         <polygon points='{left},{GRAPH_HEIGHT} {line}{GRAPH_WIDTH},{GRAPH_HEIGHT}'/></svg>"
    ))
}

fn section(title: &str, head: &[&str], rows: impl Iterator<Item = Vec<Html>>) -> String {
    let cells = |row: Vec<Html>| row.iter().map(|cell| format!("<td>{}</td>", cell.0)).collect::<String>();
    let rows: String = rows.map(|row| format!("<tr>{}</tr>\n", cells(row))).collect();
    let head: String = head.iter().map(|name| format!("<th>{}</th>", text(name.to_lowercase()).0)).collect();
    let body = if rows.is_empty() {
        "<p>None.</p>".into()
    } else {
        format!("<table><tr>{head}</tr>\n{rows}</table>")
    };
    format!("<section><h2>{}</h2>{body}</section>\n", text(title).0)
}

pub fn render(sample: &Sample, history: &GraphHistory, interval: Duration) -> String {
    let (cluster, node) = (text(&sample.view.cluster).0, text(sample.view.name_of(sample.local)).0);
    let quorum = status(sample.quorum, if sample.quorum { "quorum" } else { "no quorum" }).0;
    let unread =
        sample.sources.iter().filter_map(|(name, error)| Some(format!("{name}: {}", error.as_ref()?)));
    let stores = sample.stats.iter().flat_map(|stats| stats.errors.iter().cloned());
    let causes = sample.health.iter().flat_map(|health| &health.causes).map(|cause| {
        let severity = if cause.kind().verdict() == HealthLevel::Error { "Error" } else { "Warning" };
        format!("{severity}: {}. Remedy: {}.", cause.what, cause.remedy)
    });
    let errors: String = unread
        .chain(stores)
        .chain(causes)
        .map(|error| format!("<p>{}</p>", status(false, &error).0))
        .collect();
    let sections = [
        nodes(sample, history),
        services(sample),
        addresses(sample),
        volumes(sample),
        jobs(sample),
        filesystem(sample, history),
        metadata(sample),
        fabric(sample),
    ]
    .concat();
    format!(
        "<!doctype html>\n<html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\
         <meta http-equiv=refresh content={refresh}><title>{cluster} - SSI</title><style>{STYLE}</style>\n\
         <h1>Cluster {cluster}</h1><p>{quorum} as seen from {node} at {time}. Graphs span {span}. \
         <a href=metrics>Metrics</a></p>{errors}\n{sections}</html>\n",
        refresh = interval.as_secs().max(2),
        time = humantime::format_rfc3339_seconds(sample.time),
        span = humantime::format_duration(interval * POINTS_MAX as u32),
    )
}

fn nodes(sample: &Sample, history: &GraphHistory) -> String {
    let row = |node: &admin::wire::Node| {
        let load = sample.loads.iter().find(|load| load.node == node.id);
        let (state, drained) = (sample.state(node), if node.draining { ", drained" } else { "" });
        vec![
            text(&node.name),
            status(state == "UP", &format!("{state}{drained}")),
            text(&node.arch),
            text(format!(
                "{} of {}",
                format_bytes(load.map_or(0, |load| load.memory_used)),
                format_bytes(node.memory_bytes)
            )),
            text(format!("{:.2} of {}", load.map_or(0.0, busy_cores), node.cpus)),
            history.loads.get(&node.id).map_or(text(""), |points| graph(points, node.cpus.into())),
        ]
    };
    section(
        "Nodes",
        &["node", "state", "arch", "memory", "busy cores", "load"],
        sample.view.nodes.iter().map(row),
    )
}

/// Nothing in a cluster without services.
fn services(sample: &Sample) -> String {
    if sample.services.is_empty() {
        return String::new();
    }
    let row = |service: &keepalive::wire::ServiceStatus| {
        let mut cells: Vec<_> = crate::client::services::cells(service).iter().map(text).collect();
        cells[1] = status(!service.state().is_problem(), &service.state().name());
        cells
    };
    section("Services", &crate::client::services::HEAD, sample.services.iter().map(row))
}

/// Nothing in a cluster without addresses.
fn addresses(sample: &Sample) -> String {
    if sample.addresses.is_empty() {
        return String::new();
    }
    let row = |address: &address::wire::AddressStatus| {
        let mut cells: Vec<_> = crate::client::addresses::cells(address).iter().map(text).collect();
        let state = AddressState::of(address);
        cells[1] = status(matches!(state, AddressState::Up | AddressState::Idle), &state.name());
        cells
    };
    section("Addresses", &crate::client::addresses::HEAD, sample.addresses.iter().map(row))
}

/// Nothing in a cluster without volumes.
fn volumes(sample: &Sample) -> String {
    if sample.volumes.is_empty() {
        return String::new();
    }
    let row = |volume: &volume::catalog::VolumeStatus| {
        let mut cells: Vec<_> = crate::client::volumes::cells(volume).iter().map(text).collect();
        cells[1] = status(!volume.is_unavailable, crate::client::volumes::state(volume));
        cells
    };
    section("Volumes", &crate::client::volumes::HEAD, sample.volumes.iter().map(row))
}

fn jobs(sample: &Sample) -> String {
    let title = match sample.jobs.len() {
        ..=JOBS_MAX => "Jobs".into(),
        all => format!("Jobs ({JOBS_MAX} of {all})"),
    };
    let rows = sample.jobs.iter().take(JOBS_MAX).map(|job| job.cells().iter().map(text).collect());
    section(&title, &JobRow::HEAD, rows)
}

fn filesystem(sample: &Sample, history: &GraphHistory) -> String {
    let row = |space: &admin::wire::ObjectServerSpace| {
        let rate = history.throughput.back().filter(|_| space.node == sample.local);
        let is_up = space.error.is_empty();
        vec![
            text(sample.view.name_of(space.node)),
            status(is_up, if is_up { "ok" } else { &space.error }),
            text(if is_up {
                format!("{} of {}", format_bytes(space.free), format_bytes(space.total))
            } else {
                String::new()
            }),
            text(rate.map_or(String::new(), |rate| format!("{}/s", format_bytes(*rate as u64)))),
            rate.map_or(text(""), |_| graph(&history.throughput, 0.0)),
        ]
    };
    section("Filesystem", &["server", "health", "free", "throughput", ""], sample.space.iter().map(row))
}

/// Nothing without a leader that reports its load.
fn metadata(sample: &Sample) -> String {
    let Some(load) = sample.health.as_ref().and_then(|health| health.leader.as_ref()) else {
        return String::new();
    };
    let (name, row) =
        (|node| sample.view.name_of(node), |cells: Vec<String>| cells.iter().map(text).collect());
    section("Metadata", &leader::HEAD, [row(leader::cells(load, name))].into_iter())
        + &section(
            "Metadata requests",
            &leader::SOURCES_HEAD,
            leader::source_rows(load, name).into_iter().map(row),
        )
}

fn fabric(sample: &Sample) -> String {
    let peers = sample.fabrics.iter().flat_map(|fabric| fabric.peers.iter().map(move |peer| (fabric, peer)));
    let rows = peers.map(|(fabric, peer)| {
        let active = peer.rails.iter().filter(|rail| ["calls", "bulk"].contains(&rail.state.as_str()));
        let providers: BTreeSet<&str> = active.map(|rail| rail.provider.as_str()).collect();
        vec![
            text(&fabric.daemon),
            text(&peer.peer),
            status(["up", "idle"].contains(&peer.state.as_str()), &peer.state),
            text(Vec::from_iter(providers).join(", ")),
            text(format_bytes(peer.sent)),
            text(format_bytes(peer.received)),
        ]
    });
    section("Fabric links", &["daemon", "peer", "state", "provider", "sent", "received"], rows)
}
