//! Draws the charts of `docs/performance.md` as SVG.

use plotters::{coord::Shift, prelude::*};

use crate::{
    Error,
    results::{BenchResults, GrowthPoint},
    table::{self, format_number},
};

const FONT: &str = "sans-serif";

/// Colours of Okabe and Ito's palette, which most people with colour blindness can tell apart.
const COLORS: [RGBColor; 3] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
];

/// Runs `draw` on a white canvas, which is also readable on a dark page, and returns the SVG.
fn render(
    size: (u32, u32),
    draw: impl FnOnce(&DrawingArea<SVGBackend<'_>, Shift>) -> Result<(), Error>,
) -> Result<String, Error> {
    let mut svg = String::new();
    {
        let canvas = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        canvas.fill(&WHITE)?;
        draw(&canvas)?;
        canvas.present()?;
    }
    Ok(svg)
}

/// Draws the median and the range of each row with a fresh key.
pub(crate) fn draw_ratios(results: &BenchResults) -> Result<String, Error> {
    let mut rows = table::fresh_key_rows(results);
    // The first row is drawn at the bottom.
    rows.reverse();
    let ticks = vec![0.25, 0.5, 1.0, 2.0, 4.0, 8.0];

    render((760, 520), |canvas| {
        let mut chart = ChartBuilder::on(canvas)
            .caption("Time of a cycle, relative to a lock library", (FONT, 20))
            .margin(16)
            .x_label_area_size(44)
            .y_label_area_size(250)
            .build_cartesian_2d(
                (0.125..10.0).log_scale().with_key_points(ticks),
                (0..rows.len().saturating_sub(1)).into_segmented(),
            )?;

        let label = |position: &SegmentValue<usize>| match position {
            SegmentValue::CenterOf(index) => rows.get(*index).map_or("", |(name, _)| name),
            _ => "",
        };
        chart
            .configure_mesh()
            .disable_y_mesh()
            .label_style((FONT, 16))
            .y_labels(rows.len())
            .y_label_formatter(&|position| label(position).replace(": fresh key", ""))
            .x_label_formatter(&|ratio| format_number(*ratio) + "x")
            .x_desc("Left of 1x, Pawl is faster. The bars span all rounds.")
            .draw()?;

        let parity = [(1.0, SegmentValue::Exact(0)), (1.0, SegmentValue::Last)];
        chart.draw_series([PathElement::new(parity, BLACK)])?;

        for (index, (name, measurement)) in rows.iter().enumerate() {
            let color = COLORS[usize::from(name.contains("loopback"))];
            let at = |ratio: f64| (ratio, SegmentValue::CenterOf(index));
            let range = measurement.range.unwrap_or([measurement.value; 2]);

            chart.draw_series([PathElement::new(range.map(at), color.stroke_width(3))])?;
            chart.draw_series([Circle::new(at(measurement.value), 5, color.filled())])?;
        }
        Ok(())
    })
}

/// Draws the peak of the memory and the longest stall over the number of leases.
pub(crate) fn draw_growth(results: &BenchResults) -> Result<String, Error> {
    render((760, 320), |canvas| {
        let (left, right) = canvas.split_horizontally(380);
        draw_growth_panel(&left, results, "Peak memory in MiB", |point| {
            point.at_rest.memory_mib.max(point.after_cut.memory_mib)
        })?;
        draw_growth_panel(&right, results, "Longest stall in ms", |point| {
            let (at_rest, after_cut) = (point.at_rest, point.after_cut);
            at_rest.longest_stall_ms.max(after_cut.longest_stall_ms)
        })
    })
}

fn draw_growth_panel(
    panel: &DrawingArea<SVGBackend<'_>, Shift>,
    results: &BenchResults,
    title: &str,
    figure: fn(&GrowthPoint) -> f64,
) -> Result<(), Error> {
    let points = results.growth.values().flatten();
    let highest = points.map(figure).fold(1.0, f64::max);
    let ticks = vec![1e3, 1e4, 1e5];

    let mut chart = ChartBuilder::on(panel)
        .caption(title, (FONT, 20))
        .margin(16)
        .x_label_area_size(44)
        .y_label_area_size(40)
        .build_cartesian_2d(
            (7e2..1.5e5).log_scale().with_key_points(ticks),
            0.0..highest * 1.1,
        )?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style((FONT, 16))
        .y_labels(6)
        .x_label_formatter(&|leases| format!("{:.0},000", leases / 1e3))
        .y_label_formatter(&|value| format!("{value:.0}"))
        .x_desc("leases in one sidecar")
        .draw()?;

    for ((server, points), color) in results.growth.iter().zip(COLORS) {
        let style = color.stroke_width(2);
        let line = points.iter().map(|it| (f64::from(it.leases), figure(it)));
        chart
            .draw_series(LineSeries::new(line, style.filled()).point_size(3))?
            .label(server)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], style));
    }

    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .label_font((FONT, 16))
        .draw()?;
    Ok(())
}
