//! The results of the comparison, as a table for the terminal and as an SVG chart.

use super::REPLICAS;
use super::network::{NETWORK_DELAY, PAYMENT_AMOUNT};
use super::replica::POOL_SIZE;
use super::round::{BURST_PAYMENTS, CardRound, DELAY_THRESHOLD, INITIAL_BALANCE, OTHER_ACCOUNTS};
use crate::chart::{draw_bar, draw_document, to_float};
use crate::output::{TableColumn, format_table};
use crate::units::format_amount;

const TABLE_COLUMNS: [TableColumn<CardRound>; 9] = [
    ("", |round| round.strategy.label().to_owned()),
    ("paid out", |round| format_amount(round.paid_out)),
    ("booked", |round| format_amount(round.booked)),
    ("calls\nat once", |round| round.concurrent_calls.to_string()),
    ("burst\ntook", |round| {
        format!("{:.1} s", round.burst_seconds)
    }),
    ("occupied\nconnections", |round| {
        round.pool_connections.to_string()
    }),
    ("sidecars'\nconnections", |round| {
        round.sidecar_connections.to_string()
    }),
    ("others\ndelayed", |round| round.others_delayed.to_string()),
    ("others\np50", |round| {
        format!("{:.1} s", round.others_seconds)
    }),
];

/// The top edge of the chart's first row. All dimensions are in pixels.
const FIRST_ROW_TOP: usize = 140;
const ROW_HEIGHT: usize = 38;
const FIRST_COLUMN_LEFT: f64 = 140.0;
const COLUMN_WIDTH: f64 = 192.0;
const MAX_BAR_LENGTH: f64 = 120.0;
/// The top edge of a bar, relative to its row.
const BAR_TOP: u32 = 13;

/// A column of the chart, with a bar for each round.
struct ChartColumn {
    title: &'static str,
    note: String,
    value: fn(&CardRound) -> i64,
    is_harmful: fn(&CardRound) -> bool,
}

fn chart_columns() -> [ChartColumn; 4] {
    let threshold = DELAY_THRESHOLD.as_secs();
    [
        ChartColumn {
            title: "Paid out",
            note: format!("of a balance of {}", format_amount(INITIAL_BALANCE)),
            value: |round| round.paid_out,
            is_harmful: |round| round.paid_out != round.booked,
        },
        ChartColumn {
            title: "Calls at once",
            note: "for the busy account".to_owned(),
            value: |round| round.concurrent_calls.into(),
            is_harmful: |_| false,
        },
        ChartColumn {
            title: "Connections occupied",
            note: "median, with the sidecars'".to_owned(),
            value: |round| (round.pool_connections + round.sidecar_connections).into(),
            is_harmful: |round| round.pool_connections as usize >= REPLICAS * POOL_SIZE,
        },
        ChartColumn {
            title: "Other accounts delayed",
            note: format!("beyond {threshold} s, out of {OTHER_ACCOUNTS}"),
            value: |round| round.others_delayed.into(),
            is_harmful: |round| round.others_delayed > 0,
        },
    ]
}

fn describe_setup() -> [String; 3] {
    let delay = NETWORK_DELAY.as_millis();
    [
        format!("Each payment calls a card network that takes {delay} ms."),
        format!(
            "One account makes {BURST_PAYMENTS} payments of {PAYMENT_AMOUNT} at once. \
             Meanwhile, {OTHER_ACCOUNTS} other accounts make one each."
        ),
        format!(
            "Each of {REPLICAS} replicas has a pool of {POOL_SIZE} connections to Postgres, \
             which also stores Pawl's locks."
        ),
    ]
}

pub(super) fn render_table(rounds: &[CardRound]) -> String {
    let setup = describe_setup().join("\n");
    let table = format_table(&TABLE_COLUMNS, rounds);
    format!(
        "\n{setup}\n{table}\n\
         In every case, a crash after the charge still needs the network's idempotency key.\n"
    )
}

pub(super) fn draw_chart(rounds: &[CardRound]) -> String {
    let columns = chart_columns();
    let left_edges = (0..).map(|index| FIRST_COLUMN_LEFT + f64::from(index) * COLUMN_WIDTH);
    let columns: Vec<_> = columns.iter().zip(left_edges).collect();

    let mut elements = Vec::new();
    for (ChartColumn { title, note, .. }, left) in &columns {
        elements.push(format!(
            r#"<text x="{left}" y="112" class="head">{title}</text>
<text x="{left}" y="130" class="note">{note}</text>"#
        ));
    }

    for (index, round) in rounds.iter().enumerate() {
        let top = FIRST_ROW_TOP + index * ROW_HEIGHT;
        let label = round.strategy.label();
        let draw_cell = |&(column, left): &(&ChartColumn, f64)| column.draw(left, round, rounds);
        let bars: String = columns.iter().map(draw_cell).collect();
        elements.push(format!(
            r#"<g transform="translate(0 {top})"><line x1="24" x2="896"/>
<text x="24" y="24" class="head">{label}</text>{bars}</g>"#
        ));
    }

    let height = FIRST_ROW_TOP + rounds.len() * ROW_HEIGHT + 16;
    draw_document(height, describe_setup(), &elements.join("\n"))
}

impl ChartColumn {
    /// Draws the bar of `round`, relative to the longest one of all `rounds`.
    fn draw(&self, left: f64, round: &CardRound, rounds: &[CardRound]) -> String {
        let max = rounds.iter().map(self.value).fold(1, i64::max);
        let value = (self.value)(round);
        let length = MAX_BAR_LENGTH * to_float(value) / to_float(max);
        let class = if (self.is_harmful)(round) {
            "bad"
        } else {
            "neutral"
        };

        draw_bar(left, BAR_TOP, length, class, &format_amount(value))
    }
}
