//! The tests that run on each kernel. Every change must pass two of them, because users have older kernels and cgroup v2.

use bellows_vm::GuestKernel;

use crate::{executable, package, suites};

/// Declares a module with the tests of one kernel. The arguments are the options of two `#[test]` attributes.
macro_rules! kernel {
    ($module:ident, $kernel:expr, main_job($($main_job:ident)?), cgroups($($cgroups:ident)?)) => {
        mod $module {
            use super::*;

            kernel!(@test $kernel, executable::the_main_job_is_done $($main_job)?);
            kernel!(@test $kernel, executable::the_demo_wakes_grows_and_shrinks slow);
            kernel!(@test $kernel, executable::standby_works slow);
            kernel!(@test $kernel, executable::the_oci_validation_cases_hold slow);
            kernel!(@test $kernel, package::the_package_works_under_systemd slow);
            kernel!(@test $kernel, suites::the_tests_of_cgroups_pass $($cgroups)?);
            kernel!(@test $kernel, suites::the_long_suites_pass slow);
            kernel!(@test $kernel, suites::volumes_signals_and_the_check_work slow);
        }
    };
    (@test $kernel:expr, $part:ident::$test:ident $($option:ident)?) => {
        #[test($($option)?)]
        fn $test() {
            $part::$test($kernel);
        }
    };
}

kernel!(linux_6_1, GuestKernel::Linux6_1, main_job(slow), cgroups());
// A guest that gets only a part of a CPU exceeds the timeouts of its cluster.
kernel!(linux_6_12, GuestKernel::Linux6_12, main_job(alone), cgroups(slow));
kernel!(newest, GuestKernel::Newest, main_job(slow), cgroups(slow));
