//! The loads of the comparison. They were chosen by their shape, before any result was known.
//!
//! Do not change or remove one to improve a result.

/// A part of the requests per minute to the web site of the 1998 football World Cup.
///
/// Source: nimamahmoudi/worldcup98-dataset (MIT license), made from the logs in the Internet Traffic Archive.
pub struct WorldCupWindow {
    pub name: &'static str,
    pub from: &'static str,
    pub minutes: u64,
    /// The share of the requests that is replayed.
    pub scale: f64,
}

/// The comments give requests per second after scaling.
pub const WORLD_CUP: [WorldCupWindow; 10] = [
    // From 2 to 120 within three minutes, and back.
    WorldCupWindow { name: "flash-crowd", from: "1998-05-12 06:32:00", minutes: 15, scale: 0.125 },
    // Steadily from 52 to 141.
    WorldCupWindow { name: "rise", from: "1998-07-03 14:25:00", minutes: 20, scale: 0.1 },
    // Steadily from 115 to 33.
    WorldCupWindow { name: "fall", from: "1998-06-30 21:52:00", minutes: 20, scale: 0.04 },
    // Between 96 and 99.
    WorldCupWindow { name: "plateau", from: "1998-07-08 20:06:00", minutes: 10, scale: 0.04 },
    // From 157 to 191, the peak of the whole trace, then down to 114.
    WorldCupWindow { name: "match-end", from: "1998-07-07 21:34:00", minutes: 15, scale: 0.05 },
    // Between 0.5 and 5.
    WorldCupWindow { name: "quiet-night", from: "1998-05-05 20:57:00", minutes: 20, scale: 1.0 },
    // About 50, with one minute at 27.
    WorldCupWindow { name: "dip", from: "1998-06-11 21:54:00", minutes: 15, scale: 0.1 },
    // From 0.1 to 39 within two minutes, later down to 11.
    WorldCupWindow { name: "step", from: "1998-05-18 09:04:00", minutes: 15, scale: 1.0 },
    // About 10, with four peaks of 43 to 78.
    WorldCupWindow { name: "repeated-peaks", from: "1998-05-12 11:15:00", minutes: 15, scale: 0.4 },
    // Between 3 and 12, different in each minute.
    WorldCupWindow { name: "uneven", from: "1998-05-18 15:21:00", minutes: 15, scale: 0.25 },
];

/// A constant rate of requests, with a higher one at the end of each period.
pub struct GeneratedBursts {
    pub name: &'static str,
    pub seconds: u64,
    pub period_seconds: u64,
    pub burst_seconds: u64,
    /// Requests per second between bursts.
    pub base_rate: f64,
    /// Requests per second in a burst.
    pub burst_rate: f64,
}

#[rustfmt::skip]
pub const GENERATED: [GeneratedBursts; 4] = [
    GeneratedBursts { name: "short-gaps", seconds: 900, period_seconds: 40, burst_seconds: 10, base_rate: 2.0, burst_rate: 60.0 },
    GeneratedBursts { name: "long-gaps", seconds: 1_140, period_seconds: 200, burst_seconds: 20, base_rate: 1.0, burst_rate: 60.0 },
    GeneratedBursts { name: "single-spike", seconds: 700, period_seconds: 360, burst_seconds: 15, base_rate: 5.0, burst_rate: 150.0 },
    GeneratedBursts { name: "sparse", seconds: 1_200, period_seconds: 1_200, burst_seconds: 0, base_rate: 0.05, burst_rate: 0.05 },
];

/// The autoscaler is tuned on the other half of the loads only. These are every second one of the lists above.
pub const HELD_OUT: [&str; 7] = ["rise", "plateau", "quiet-night", "step", "uneven", "long-gaps", "sparse"];

/// How long the requests of a load take.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RequestMix {
    pub name: &'static str,
    /// The share of the load's requests that is replayed.
    pub scale: f64,
    /// Each duration in milliseconds, with its share of the requests.
    pub durations: &'static [(u64, f64)],
}

pub const MIXES: [RequestMix; 3] = [
    RequestMix { name: "500ms", scale: 1.0, durations: &[(500, 1.0)] },
    RequestMix { name: "10s", scale: 0.1, durations: &[(10_000, 1.0)] },
    // Pages, searches and exports. The mean is 525 ms.
    RequestMix { name: "mixed", scale: 1.0, durations: &[(50, 0.9), (2_000, 0.09), (30_000, 0.01)] },
];
