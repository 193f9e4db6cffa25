//! Draws the results as an SVG chart. Each round gets a row, with bars for its lost updates and its
//! latencies.

use super::report::RaceReport;
use super::round::{DEDUCTION_AMOUNT, INITIAL_BALANCE, RaceRound};

/// The top edge of the first row. All dimensions are in pixels.
const FIRST_ROW_TOP: usize = 124;
const ROW_HEIGHT: usize = 38;
/// The left edge of the bars for lost updates.
const LOST_UPDATES_LEFT: f64 = 270.0;
/// The left edge of the bars for latencies.
const LATENCY_LEFT: f64 = 590.0;
const MAX_BAR_LENGTH: f64 = 230.0;
/// The top edge of each bar, relative to its row.
const LOST_UPDATES_TOP: u32 = 13;
const P50_TOP: u32 = 6;
const P99_TOP: u32 = 20;

const STYLE: &str = "text { font: 13px system-ui, 'DejaVu Sans', sans-serif; fill: #1d2129 } \
    .title { font-size: 22px } .head { font-weight: 600 } .note { fill: #5c6370 } line { stroke: #e4e1d8 } \
    .bad { fill: #b3261e } .good { fill: #13795b } rect.p50 { fill: #b0bede } rect.p99 { fill: #2f4d8f }";

/// Draws the chart. All text in it comes from constants or numbers, so nothing needs escaping.
pub(super) fn draw(report: &RaceReport) -> String {
    let rounds = &report.rounds;
    let scale = |value: fn(&RaceRound) -> f64| {
        MAX_BAR_LENGTH / rounds.iter().map(value).fold(1.0, f64::max)
    };
    let pixels_per_update = scale(|r| r.lost_updates.into());
    let pixels_per_ms = scale(|r| r.p99_ms);

    let mut rows = Vec::new();
    for (index, round) in rounds.iter().enumerate() {
        let mode = round.mode.name();
        let replicas = round.replicas;
        let operations = round.operations;
        let lost = round.lost_updates;
        let p50 = round.p50_ms;
        let p99 = round.p99_ms;

        let lost_class = if lost > 0 { "bad" } else { "good" };
        let bars = [
            draw_bar(
                LOST_UPDATES_LEFT,
                LOST_UPDATES_TOP,
                f64::from(lost) * pixels_per_update,
                lost_class,
                &lost.to_string(),
            ),
            draw_bar(
                LATENCY_LEFT,
                P50_TOP,
                p50 * pixels_per_ms,
                "p50",
                &format!("p50 {p50:.0}"),
            ),
            draw_bar(
                LATENCY_LEFT,
                P99_TOP,
                p99 * pixels_per_ms,
                "p99",
                &format!("p99 {p99:.0}"),
            ),
        ]
        .concat();

        let top = FIRST_ROW_TOP + index * ROW_HEIGHT;
        rows.push(format!(
            r#"<g transform="translate(0 {top})"><line x1="24" x2="896"/><text x="24" y="24" class="head">{mode}</text>
<text x="112" y="24" class="note">{operations} on {replicas} replicas</text>{bars}</g>"#
        ));
    }

    let height = FIRST_ROW_TOP + rounds.len() * ROW_HEIGHT + 16;
    let rows = rows.join("\n");
    let result = match report.failures[..] {
        [] => "passed",
        _ => "failed",
    };

    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="920" height="{height}" viewBox="0 0 920 {height}">
<style>{STYLE}</style>
<rect width="100%" height="100%" fill="white"/>
<text x="24" y="42" class="title">Pawl race on {backend}: {result}</text>
<text x="24" y="66" class="note">Deductions of {DEDUCTION_AMOUNT} from a balance of {INITIAL_BALANCE}, all at the same instant</text>
<text x="24" y="112" class="head">Lock mode</text><text x="112" y="112" class="head">Deductions</text>
<text x="{LOST_UPDATES_LEFT}" y="112" class="head">Lost updates</text>
<text x="{LATENCY_LEFT}" y="112" class="head">Duration of a deduction, in ms</text>
{rows}
</svg>
"#,
        backend = report.backend
    )
}

/// Draws a horizontal bar with a label at its right end.
fn draw_bar(left: f64, top: u32, length: f64, class: &str, label: &str) -> String {
    let label_x = left + length + 6.0;
    let label_y = top + 11;
    format!(
        r#"<rect x="{left}" y="{top}" width="{length:.1}" height="12" class="{class}"/><text x="{label_x:.1}" y="{label_y}" class="{class}">{label}</text>"#
    )
}
