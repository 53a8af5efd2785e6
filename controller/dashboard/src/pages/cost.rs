//! What the servers of the node pools cost, beside what their peak would have cost all the time.

use maud::{Markup, html};

use super::chart::LineShape::{Reference, Steps};
use super::chart::{Chart, ChartUnit};
use super::parts::{section_with, tile};
use super::timeline::{HOUR_MS, TimelinePoint};
use super::view::PageView;
use crate::source::{FleetSample, MeanAndPeak};

/// Selects the servers or their hourly cost.
type FleetFigure = fn(FleetSample) -> Option<MeanAndPeak>;

const SERVERS: FleetFigure = |fleet| Some(fleet.servers);
const COST: FleetFigure = |fleet| fleet.hourly_cost;

/// A figure, summed over the time for which it was recorded.
#[derive(Debug, PartialEq)]
struct FleetTotal {
    actual: f64,
    /// The highest value of the figure.
    peak: f32,
    /// The sum if the figure had always been that high.
    at_peak: f64,
}

impl FleetTotal {
    /// Returns `None` if no point has the figure.
    fn of(points: &[TimelinePoint], figure: FleetFigure) -> Option<Self> {
        let hours = |point: &TimelinePoint| point.length_ms as f64 / HOUR_MS as f64;
        let recorded = || points.iter().filter_map(|point| Some((figure(point.fleet?)?, hours(point))));
        let peak = recorded().map(|(value, _)| value.peak).reduce(f32::max)?;
        Some(Self {
            actual: recorded().map(|(value, hours)| f64::from(value.mean) * hours).sum(),
            peak,
            at_peak: recorded().map(|(_, hours)| f64::from(peak) * hours).sum(),
        })
    }

    /// `name` says what is summed, and `peak` describes the peak.
    fn tiles(&self, name: &str, peak: &str) -> Markup {
        let saved = (self.at_peak > 0.0).then(|| (100.0 * (1.0 - self.actual / self.at_peak)).max(0.0).round());
        html! {
            (tile(name, amount(self.actual), "in the time shown"))
            (tile("At peak size", amount(self.at_peak), format!("with {peak} all that time")))
            @if let Some(saved) = saved { (tile("Saved", format!("{saved} %"), "compared with the peak size")) }
        }
    }
}

impl PageView<'_> {
    /// Without prices, it compares server-hours.
    pub(super) fn pool_cost(&self, now: FleetSample) -> Markup {
        let points = self.fleet_timeline(self.range().1);
        let (of_servers, of_cost) = (FleetTotal::of(&points, SERVERS), FleetTotal::of(&points, COST));
        let tiles = html! {
            @if let Some(cost) = now.hourly_cost {
                (tile("Cost now", per_hour(cost.mean), format!("for {}", servers(now.servers.mean))))
                @if let Some(total) = &of_cost { (total.tiles("Cost", &per_hour(total.peak))) }
            } @else {
                (tile("Servers now", now.servers.mean, "give the pools a price to see their cost"))
                @if let Some(total) = &of_servers { (total.tiles("Server-hours", &servers(total.peak))) }
            }
        };
        let chart = |unit, label, figure: FleetFigure, total: &Option<FleetTotal>| {
            let value = move |point: &TimelinePoint| figure(point.fleet?);
            Chart::new(unit, &points).line(label, "blue", Steps, |point| Some(value(point)?.mean)).line(
                "peak",
                "amber",
                Reference,
                |point| value(point).and(Some(total.as_ref()?.peak)),
            )
        };
        let body = html! {
            dl.tiles { (tiles) }
            div.card {
                @if now.hourly_cost.is_some() {
                    (chart(ChartUnit::PerHour, "cost", COST, &of_cost).render("cost", "Cost", "per hour"))
                }
                (chart(ChartUnit::Replicas, "servers", SERVERS, &of_servers).render("servers", "Servers", "of all pools"))
            }
        };
        section_with("Cost", self.range_choice(&points), body)
    }
}

fn servers(number: f32) -> String {
    bellows_types::reason::count(number as u32, "server", "servers")
}

fn per_hour(cost: f32) -> String {
    format!("{}/h", amount(cost.into()))
}

/// Shows cents, or three digits of a smaller amount. A few minutes of a small server cost far less than a cent.
fn amount(value: f64) -> String {
    if value == 0.0 {
        return "0".to_owned();
    }
    let decimals = (2.0 - value.log10().floor()).max(2.0) as usize;
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peak_counts_for_the_recorded_time_only() {
        let point = |hours: u64, mean, peak: Option<f32>| TimelinePoint {
            length_ms: hours * HOUR_MS,
            fleet: Some(FleetSample { servers: 1.0.into(), hourly_cost: peak.map(|peak| MeanAndPeak { mean, peak }) }),
            ..TimelinePoint::default()
        };
        let points = [point(5, 0.0, None), point(2, 3.0, Some(8.0)), point(1, 1.0, Some(1.0))];
        assert_eq!(FleetTotal::of(&points, COST), Some(FleetTotal { actual: 7.0, peak: 8.0, at_peak: 24.0 }));
        assert_eq!(FleetTotal::of(&points[..1], COST), None);
        assert_eq!([0.0, 0.000_412_3, 0.45, 1_234.567].map(amount), ["0", "0.000412", "0.450", "1234.57"]);
    }
}
