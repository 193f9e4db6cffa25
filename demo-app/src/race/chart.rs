//! Draws the results as an SVG chart. Each round gets a row, with bars for the money that was paid
//! out and booked, and for its latencies.

use super::report::RaceReport;
use super::round::{INITIAL_BALANCE, RaceRound};
use crate::chart::{draw_bar, draw_document, to_float};
use crate::units::format_amount;

/// The top edge of the first row. All dimensions are in pixels.
const FIRST_ROW_TOP: usize = 124;
const ROW_HEIGHT: usize = 38;
/// The left edge of the bars for money.
const MONEY_LEFT: f64 = 270.0;
/// The left edge of the bars for latencies.
const LATENCY_LEFT: f64 = 660.0;
const MAX_MONEY_LENGTH: f64 = 260.0;
const MAX_LATENCY_LENGTH: f64 = 170.0;
/// The top edges of the two bars in a column, relative to their row.
const UPPER_BAR_TOP: u32 = 6;
const LOWER_BAR_TOP: u32 = 20;

/// The lengths of the bars, which all rows share.
struct BarScale {
    pixels_per_unit: f64,
    pixels_per_ms: f64,
}

pub(super) fn draw(report: &RaceReport) -> String {
    let rounds = &report.rounds;
    let max = |value: fn(&RaceRound) -> f64| rounds.iter().map(value).fold(1.0, f64::max);
    let scale = BarScale {
        pixels_per_unit: MAX_MONEY_LENGTH / max(|round| to_float(round.paid_out())),
        pixels_per_ms: MAX_LATENCY_LENGTH / max(|round| round.p99_ms),
    };

    let rows = rounds.iter().enumerate();
    let rows =
        rows.map(|(index, round)| draw_row(FIRST_ROW_TOP + index * ROW_HEIGHT, round, &scale));
    let rows = rows.collect::<Vec<_>>().join("\n");
    let height = FIRST_ROW_TOP + rounds.len() * ROW_HEIGHT + 16;

    let title = match report.failures[..] {
        [] => report
            .describe_outcome()
            .into_iter()
            .next()
            .unwrap_or_default(),
        _ => "The race failed.".to_owned(),
    };
    let [payments, backend] = report.describe_setup();
    let initial = format_amount(INITIAL_BALANCE);

    let body = format!(
        r#"<text x="24" y="112" class="head">Lock mode</text><text x="122" y="112" class="head">Payments</text>
<text x="{MONEY_LEFT}" y="112" class="head">Money from an account of {initial}</text>
<text x="{LATENCY_LEFT}" y="112" class="head">Duration of a payment, in ms</text>
{rows}"#
    );
    draw_document(height, [title, payments, backend], &body)
}

/// Draws the row of one round, with its top edge at `top`.
fn draw_row(top: usize, round: &RaceRound, scale: &BarScale) -> String {
    let money_bar = |top, amount, class, name| {
        let length = to_float(amount) * scale.pixels_per_unit;
        let label = format!("{} {name}", format_amount(amount));
        draw_bar(MONEY_LEFT, top, length, class, &label)
    };
    let latency_bar = |top, ms: f64, name| {
        let length = ms * scale.pixels_per_ms;
        draw_bar(LATENCY_LEFT, top, length, name, &format!("{name} {ms:.0}"))
    };

    let is_balanced = round.paid_out() == round.booked();
    let paid_out_class = if is_balanced { "good" } else { "bad" };
    let bars = [
        money_bar(UPPER_BAR_TOP, round.paid_out(), paid_out_class, "paid out"),
        money_bar(LOWER_BAR_TOP, round.booked(), "neutral", "booked"),
        latency_bar(UPPER_BAR_TOP, round.p50_ms, "p50"),
        latency_bar(LOWER_BAR_TOP, round.p99_ms, "p99"),
    ]
    .concat();

    let mode = round.mode.label();
    let replicas = round.replicas;
    let operations = round.operations;
    format!(
        r#"<g transform="translate(0 {top})"><line x1="24" x2="896"/><text x="24" y="24" class="head">{mode}</text>
<text x="122" y="24" class="note">{operations} on {replicas} replicas</text>{bars}</g>"#
    )
}
