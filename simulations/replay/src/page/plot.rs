//! Plots as in the dashboard: lines are SVG, and labels are HTML, so that they keep their size on any screen.

use maud::{Markup, html};

/// An axis that starts at zero.
pub(super) struct PlotAxis {
    pub end: f64,
    /// Values with their labels.
    pub ticks: Vec<(f64, String)>,
}

impl PlotAxis {
    /// Returns an axis of at most five steps of 1, 2 or 5 times a power of ten.
    fn covering(values: impl Iterator<Item = f64>) -> Self {
        let highest = values.filter(|value| *value > 0.0).reduce(f64::max).unwrap_or(1.0);
        let power = 10_f64.powf((highest / 5.0).log10().floor());
        let step = [1.0, 2.0, 5.0].into_iter().find(|factor| 5.0 * factor * power >= highest).unwrap_or(10.0) * power;
        let decimals = (-step.log10()).ceil().max(0.0) as usize;
        let steps = (highest / step).ceil();
        let values = (0..=steps as u32).map(|number| f64::from(number) * step);
        Self { end: steps * step, ticks: values.map(|value| (value, format!("{value:.decimals$}"))).collect() }
    }

    fn percent(&self, value: f64) -> String {
        format!("{:.2}", 100.0 * value / self.end)
    }
}

/// Plots lines, each with its CSS class. A point is the end of a period and the value during it.
pub(super) fn steps(title: &str, legend: Markup, x: &PlotAxis, lines: &[(&str, Vec<(f64, f64)>)]) -> Markup {
    let y = PlotAxis::covering(lines.iter().flat_map(|(_, points)| points).map(|(_, value)| *value));
    let path = |points: &[(f64, f64)]| {
        let start = y.percent(points.first().map_or(0.0, |(_, value)| *value));
        let steps = points.iter().map(|(end, value)| format!("V{}H{}", y.percent(*value), x.percent(*end)));
        format!("M0 {start}{}", steps.collect::<String>())
    };
    let paths = html! { @for (class, points) in lines.iter().rev() { path.(class) d=(path(points)) {} } };
    figure(title, legend, (x, &y), paths, html! {})
}

/// Plots markers, each with its CSS class, x and y.
pub(super) fn points(title: &str, legend: Markup, points: &[(&str, f64, f64)]) -> Markup {
    let x = PlotAxis::covering(points.iter().map(|(_, x, _)| *x));
    let y = PlotAxis::covering(points.iter().map(|(_, _, y)| *y));
    let markers = html! {
        @for (class, left, bottom) in points {
            span.marker.(class) style={ "left:" (x.percent(*left)) "%;bottom:" (y.percent(*bottom)) "%" } {}
        }
    };
    figure(title, legend, (&x, &y), html! {}, markers)
}

fn figure(title: &str, legend: Markup, (x, y): (&PlotAxis, &PlotAxis), paths: Markup, markers: Markup) -> Markup {
    let columns = x.ticks.iter().map(|(value, _)| format!("M{} 0v100", x.percent(*value)));
    let rows = y.ticks.iter().map(|(value, _)| format!("M0 {}h100", y.percent(*value)));
    html! {
        figure {
            figcaption { strong { (title) } (legend) }
            div.plot role="img" aria-label=(title) {
                svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                    path.grid d=(columns.chain(rows).collect::<String>()) {}
                    (paths)
                }
                @for (value, label) in &x.ticks { span.x style={ "left:" (x.percent(*value)) "%" } { (label) } }
                @for (value, label) in &y.ticks { span.y style={ "bottom:" (y.percent(*value)) "%" } { (label) } }
                (markers)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_have_round_labels_and_cover_the_values() {
        let cases = [(0.0, "0.0 0.2 0.4 0.6 0.8 1.0"), (0.013, "0.000 0.005 0.010 0.015"), (37.0, "0 10 20 30 40")];
        for (highest, expected) in cases {
            let labels: Vec<_> =
                PlotAxis::covering([highest].into_iter()).ticks.into_iter().map(|tick| tick.1).collect();
            assert_eq!(labels.join(" "), expected);
        }
    }
}
