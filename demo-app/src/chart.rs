//! The parts that the SVG charts share. All their text comes from constants or numbers, so nothing
//! is escaped.

const STYLE: &str = "text { font: 13px system-ui, 'DejaVu Sans', sans-serif; fill: #1d2129 } \
    .title { font-size: 18px } .head { font-weight: 600 } .note { fill: #5c6370 } line { stroke: #e4e1d8 } \
    .bad { fill: #b3261e } .good { fill: #13795b } rect.neutral { fill: #a0a8b5 } \
    rect.p50 { fill: #b0bede } rect.p99 { fill: #2f4d8f }";

/// Draws a chart that is 920 pixels wide, with a title and two notes above its `body`.
pub(crate) fn draw_document(height: usize, heading: [String; 3], body: &str) -> String {
    let [title, first_note, second_note] = heading;
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="920" height="{height}" viewBox="0 0 920 {height}">
<style>{STYLE}</style>
<rect width="100%" height="100%" fill="white"/>
<text x="24" y="36" class="title">{title}</text>
<text x="24" y="60" class="note">{first_note}</text>
<text x="24" y="78" class="note">{second_note}</text>
{body}
</svg>
"#
    )
}

/// Converts an amount of money. Those of a demo are far below the limit of an `i32`.
pub(crate) fn to_float(amount: i64) -> f64 {
    i32::try_from(amount).unwrap_or(i32::MAX).into()
}

/// Draws a horizontal bar with a label at its right end.
pub(crate) fn draw_bar(left: f64, top: u32, length: f64, class: &str, label: &str) -> String {
    let label_x = left + length + 6.0;
    let label_y = top + 11;
    format!(
        r#"<rect x="{left}" y="{top}" width="{length:.1}" height="12" class="{class}"/><text x="{label_x:.1}" y="{label_y}" class="{class}">{label}</text>"#
    )
}
