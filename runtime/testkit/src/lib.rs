//! The harness for tests that need root, other programs or a network of their own.
//!
//! Rust's own harness decides at compile time which tests are ignored. A test that finds at run time that it cannot run could only pass or fail. With
//! this harness it calls a function of [`needs`] and counts as ignored, with the reason. Each test runs in a process of its own, and its output is
//! shown when it fails.
//!
//! A test binary sets `harness = false` in its `Cargo.toml`, and its root file starts like this:
//!
//! ```text
//! #[macro_use]
//! extern crate bellows_testkit; // replaces #[test] in all modules
//!
//! bellows_testkit::main!();
//! ```
//!
//! | attribute | the test runs |
//! | --- | --- |
//! | `#[test]` | beside others |
//! | `#[test(alone)]` | while no other test of its binary runs, for example because it measures load |
//! | `#[test(slow)]` | alone, and only with `BELLOWS_SLOW_TESTS=1` |
//!
//! Attributes that expand to Rust's own, such as `#[tokio::test]`, are dropped without a warning. `deploy/bellows/tests/tidy` refuses them.

mod harness;
pub mod isolation;
pub mod needs;
pub mod swap;

pub use bellows_testkit_macros::test;
#[doc(hidden)]
pub use harness::{RegisteredTest, TestKind, run};
#[doc(hidden)]
pub use inventory;

/// Defines `main`. By default one test runs for each CPU; tests that mostly wait can ask for more with `tests_per_cpu = N`.
#[macro_export]
macro_rules! main {
    () => {
        $crate::main!(tests_per_cpu = 1);
    };
    (tests_per_cpu = $count:expr) => {
        fn main() -> ::std::process::ExitCode {
            $crate::run($count)
        }
    };
}
