//! Draws the results as an SVG: a line for each round, with bars for its lost updates and for its durations.

use super::report::Report;
use super::round::{AMOUNT, BALANCE, Round};

/// The top of the first line and the height of each, in pixels.
const TOP: usize = 124;
const LINE: usize = 38;
/// The left edges of the two columns of bars, and the length of the longest bar, in pixels.
const LOST: f64 = 270.0;
const DURATION: f64 = 590.0;
const LONGEST: f64 = 230.0;

const STYLE: &str = "text { font: 13px system-ui, 'DejaVu Sans', sans-serif; fill: #1d2129 } \
    .title { font-size: 22px } .head { font-weight: 600 } .note { fill: #5c6370 } line { stroke: #e4e1d8 } \
    .bad { fill: #b3261e } .good { fill: #13795b } rect.p50 { fill: #b0bede } rect.p99 { fill: #2f4d8f }";

/// Draws the chart. All its texts are constants or numbers, so none needs escaping.
pub(super) fn draw(report: &Report) -> String {
    let rounds = &report.rounds;
    let scale = |value: fn(&Round) -> f64| LONGEST / rounds.iter().map(value).fold(1.0, f64::max);
    let (per_update, per_ms) = (scale(|r| r.lost_updates.into()), scale(|r| r.p99_ms));
    let mut lines = Vec::new();
    for (index, round) in rounds.iter().enumerate() {
        let (mode, replicas, operations) = (round.mode.name(), round.replicas, round.operations);
        let (lost, p50, p99) = (round.lost_updates, round.p50_ms, round.p99_ms);
        let verdict = if lost > 0 { "bad" } else { "good" };
        let bars = [
            bar(
                LOST,
                13,
                f64::from(lost) * per_update,
                verdict,
                &lost.to_string(),
            ),
            bar(DURATION, 6, p50 * per_ms, "p50", &format!("p50 {p50:.0}")),
            bar(DURATION, 20, p99 * per_ms, "p99", &format!("p99 {p99:.0}")),
        ];
        let (top, bars) = (TOP + index * LINE, bars.concat());
        lines.push(format!(
            r#"<g transform="translate(0 {top})"><line x1="24" x2="896"/><text x="24" y="24" class="head">{mode}</text>
<text x="112" y="24" class="note">{operations} on {replicas} replicas</text>{bars}</g>"#
        ));
    }
    let (height, lines) = (TOP + rounds.len() * LINE + 16, lines.join("\n"));
    let verdict = match report.failures[..] {
        [] => "passed",
        _ => "failed",
    };
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="920" height="{height}" viewBox="0 0 920 {height}">
<style>{STYLE}</style>
<rect width="100%" height="100%" fill="white"/>
<text x="24" y="42" class="title">Pawl race on {backend}: {verdict}</text>
<text x="24" y="66" class="note">Deductions of {AMOUNT} from a balance of {BALANCE}, all at the same instant</text>
<text x="24" y="112" class="head">Lock mode</text><text x="112" y="112" class="head">Deductions</text>
<text x="{LOST}" y="112" class="head">Lost updates</text>
<text x="{DURATION}" y="112" class="head">Duration of a deduction, in ms</text>
{lines}
</svg>
"#,
        backend = report.backend
    )
}

/// A horizontal bar with a label at its end.
fn bar(left: f64, top: u32, length: f64, class: &str, label: &str) -> String {
    let (x, y) = (left + length + 6.0, top + 11);
    format!(
        r#"<rect x="{left}" y="{top}" width="{length:.1}" height="12" class="{class}"/><text x="{x:.1}" y="{y}" class="{class}">{label}</text>"#
    )
}
