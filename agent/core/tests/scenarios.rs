//! Golden tests: each script sends inputs line by line, and the snapshot shows the effects under each line.
//! After an intended change, run `INSTA_UPDATE=always cargo test` and review the diff of the snapshots.

mod runner;

use runner::run;

macro_rules! scenario {
    ($name:ident) => {
        #[test]
        fn $name() {
            insta::assert_snapshot!(
                stringify!($name),
                run(include_str!(concat!("scenarios/", stringify!($name), ".txt")))
            );
        }
    };
}

scenario!(first_replica);
scenario!(lower_fence_rejected);
scenario!(higher_fence_persisted_first);
scenario!(crash_loop);
scenario!(slow_crash_loop);
scenario!(runs_are_not_restarted);
scenario!(interactive_run_without_client);
scenario!(stop_with_grace_and_kill);
scenario!(busy_replica_rejects_stop);
scenario!(ready_replica_rejects_stop);
scenario!(stop_after_job);
scenario!(stop_after_job_ends_sooner);
scenario!(stop_signal_is_sent_once);
scenario!(stop_signal_waits_while_a_job_is_fetched);
scenario!(stop_for_room);
scenario!(startup_cpu);
scenario!(park_and_unpark);
scenario!(unmentioned_replicas_keep_running);
scenario!(disconnected);
scenario!(agent_restart);
scenario!(server_reboot);
scenario!(processes_killed);
scenario!(ended_replicas_are_remembered);
scenario!(clock_jumps);
scenario!(no_capacity);
scenario!(kernel_limits);
scenario!(no_image);
scenario!(packed_files);
scenario!(stop_overtakes_start);
scenario!(duplicate_orders);
scenario!(demand);
scenario!(allowance);
scenario!(allowance_needs_measured_memory);
scenario!(allowance_unused);
scenario!(kept_room_after_a_restart);
scenario!(kept_room_and_allowances);
scenario!(kept_room_and_starts);
scenario!(kept_room_and_wakes);
scenario!(kept_room_of_a_volume_when_cut_off);
scenario!(kept_room_without_a_leader);
scenario!(unsubscribe_after_an_hour);
scenario!(health_checks);
scenario!(like_docker);
scenario!(like_docker_successor);
scenario!(lost_writes);
scenario!(freeze);
scenario!(frozen_volume);
scenario!(standby_agent_restart);
scenario!(standby_beside_an_idle_reservation);
scenario!(standby_borrows_unused_memory);
scenario!(standby_wakes_before_a_later_borrower);
scenario!(standby_commands);
scenario!(standby_crashes_before_the_agent);
scenario!(standby_crashes_on_a_full_node);
scenario!(standby_ends_for_room);
scenario!(standby_frozen_in_a_job);
scenario!(standby_grows_and_crashes);
scenario!(standby_held_request_ends_background_start);
scenario!(standby_keeps_room_to_save_its_data);
scenario!(standby_killed_on_an_overfull_node);
scenario!(standby_larger_than_reserved);
scenario!(standby_loads_after_it_listens);
scenario!(standby_margin_for_the_next_wake);
scenario!(standby_memory_pressure);
scenario!(standby_reserves_more_than_declared);
scenario!(standby_room);
scenario!(standby_room_for_data_is_taken);
scenario!(standby_slow_stop);
scenario!(standby_start_and_wake);
scenario!(standby_start_never_gets_ready);
scenario!(standby_starts_with_little_cpu);
scenario!(standby_stops_one_at_a_time);
scenario!(standby_thawed_by_a_signal);
scenario!(standby_waits_before_it_ends_many);
scenario!(standby_wakes_before_it_has_loaded);
scenario!(standby_woken_start_outlasts_the_agent);
scenario!(unready_without_a_port);
scenario!(oom_scores_follow_reservations);
scenario!(oom_scores_follow_ranks);
scenario!(oom_scores_in_standby);
scenario!(quota_limits_new_attempts);
scenario!(quota_kills_under_memory_pressure);
