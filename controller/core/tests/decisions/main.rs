//! The leader's decisions, without any I/O. These tests are one binary, because each binary would compile the generic code of the crate again.

mod abandoned_trials;
mod busy_mark;
mod certificates;
mod convergence;
mod defaults;
mod demand;
mod fallback;
mod idempotency;
mod images;
mod metrics;
mod notices;
mod placement;
mod ports;
mod releases;
mod restored;
mod restored_releases;
mod restored_volumes;
mod room;
mod scenarios;
mod schedules;
mod stalls;
mod standby;
mod status;
mod support;
mod validation;
