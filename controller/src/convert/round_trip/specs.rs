//! Arbitrary app specs.

use std::collections::BTreeMap;

use bellows_types::app::*;
use bellows_types::*;
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;

pub(super) fn word() -> impl Strategy<Value = String> {
    "[a-z0-9-]{1,12}"
}

pub(super) fn text() -> impl Strategy<Value = String> {
    ".{0,20}"
}

pub(super) fn labels() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map(word(), text(), 0..4)
}

fn policy() -> impl Strategy<Value = ScalingPolicy> {
    prop_oneof![
        any::<u32>().prop_map(|target| ScalingPolicy::Cpu { target: Permille(target) }),
        any::<u32>().prop_map(|target| ScalingPolicy::Memory { target: Permille(target) }),
        any::<u32>().prop_map(|target| ScalingPolicy::Concurrency { target }),
        any::<u32>().prop_map(|target| ScalingPolicy::RequestsPerSecond { target }),
    ]
}

fn rate() -> impl Strategy<Value = ScalingRate> {
    any::<(u32, u64)>().prop_map(|(replicas, per)| ScalingRate { replicas, per: Millis(per) })
}

fn traffic() -> impl Strategy<Value = Traffic> {
    let route = (of(1..=u16::MAX), word(), text(), any::<(u16, bool, Option<std::num::NonZeroU64>)>()).prop_map(
        |(listen, host, path, (port, tls, most))| {
            let max_body = most.map(|most| Bytes(most.get()));
            let timeout = most.map(|most| Millis(most.get()));
            let timeouts = RouteTimeouts { request: timeout, idle: timeout, keep_alive: None };
            let source = if tls { CertificateSource::Auto } else { CertificateSource::Secret(host.clone()) };
            let no_wake = most.iter().map(|_| RequestMatch { path: path.clone(), user_agent: host.clone() }).collect();
            Route {
                listen,
                host,
                path,
                port,
                tls,
                max_body,
                timeouts,
                no_wake,
                loopback: port % 2 == 0,
                certificate: most.map(|_| source),
            }
        },
    );
    let hold = any::<(u32, u64, u64, bool)>().prop_map(|(requests, bytes, time, covers_start)| HoldLimits {
        requests,
        bytes: Bytes(bytes),
        time: Millis(time),
        covers_start,
    });
    let hold = prop_oneof![Just(HoldLimits::default()), hold];
    let sticky = prop_oneof![of(word()).prop_map(Sticky::Cookie), word().prop_map(Sticky::Header)];
    (vec(route, 0..3), of(any::<u32>()), hold, any::<u64>(), of(sticky)).prop_map(
        |(routes, limit, hold, slow_start, sticky)| Traffic {
            sticky,
            routes,
            limit,
            hold,
            slow_start: Millis(slow_start),
        },
    )
}

fn scale() -> impl Strategy<Value = Scale> {
    let elastic =
        (any::<u32>(), any::<u32>(), any::<(u64, bool)>(), any::<u32>(), vec(policy(), 0..5), of(rate()), of(rate()));
    let mode = prop_oneof![Just(StandbyMode::Running), Just(StandbyMode::Frozen)];
    let standby = (any::<u32>(), mode, of("/[a-z]{0,8}")).prop_map(|(replicas, mode, warm_up_path)| StandbyPolicy {
        replicas,
        mode,
        warm_up_path,
    });
    let elastic = (elastic, standby, vec(super::scaling::metric(), 0..3), vec(super::scaling::window(), 0..2))
        .prop_map(
            |((min, max, (idle_grace, auto_idle_grace), spare, policies, up, down), standby, metrics, schedule)| {
                Autoscaling {
                    metrics,
                    schedule,
                    min,
                    max,
                    idle_grace: Millis(idle_grace),
                    auto_idle_grace,
                    spare,
                    policies,
                    up,
                    down,
                    standby,
                }
            },
        );
    prop_oneof![any::<u32>().prop_map(|replicas| Scale::Fixed { replicas }), elastic.prop_map(Scale::Auto)].boxed()
}

fn port() -> impl Strategy<Value = Port> {
    let protocol = prop_oneof![Just(Protocol::Http), Just(Protocol::Tcp), Just(Protocol::Http2)];
    (word(), any::<u16>(), protocol).prop_map(|(name, port, protocol)| Port {
        name,
        port,
        protocol,
        proxy_protocol: false,
    })
}

fn constraint() -> impl Strategy<Value = Constraint> {
    use ConstraintOperator::{Exists, In, NotExists, NotIn};
    let operator = prop_oneof![Just(In), Just(NotIn), Just(Exists), Just(NotExists)];
    (word(), operator, vec(text(), 0..3)).prop_map(|(label, operator, values)| Constraint { label, operator, values })
}

fn spread() -> impl Strategy<Value = Spread> {
    let when_full = prop_oneof![Just(WhenFull::Relax), Just(WhenFull::Refuse)];
    (word(), any::<u32>(), when_full).prop_map(|(by, max_skew, when_full)| Spread { by, max_skew, when_full })
}

fn resources() -> impl Strategy<Value = Resources> {
    any::<(u64, u64)>().prop_map(|(cpu, memory)| Resources { cpu: CpuMilli(cpu), memory: Bytes(memory) })
}

fn disk_rates() -> impl Strategy<Value = DiskRates> {
    any::<[u64; 4]>().prop_map(|[read, write, read_operations, write_operations]| DiskRates {
        read: Bytes(read),
        write: Bytes(write),
        read_operations,
        write_operations,
    })
}

fn security() -> impl Strategy<Value = SecurityOptions> {
    let names = || vec(word(), 0..3);
    [names(), names(), names(), names()].prop_map(|[drop_capabilities, deny_calls, add_capabilities, add_calls]| {
        SecurityOptions { drop_capabilities, deny_calls, add_capabilities, add_calls }
    })
}

fn container() -> impl Strategy<Value = ContainerOptions> {
    let ulimit = (word(), any::<u64>(), any::<u64>()).prop_map(|(name, soft, hard)| Ulimit { name, soft, hard });
    ([text(), text(), text()], any::<(bool, bool, u64)>(), vec(ulimit, 0..3), labels()).prop_map(
        |([user, working_dir, hostname], (read_only, no_init, shm), ulimits, sysctls)| ContainerOptions {
            extra_hosts: sysctls.clone(),
            stop_signal: user.repeat(2),
            user,
            working_dir,
            hostname,
            read_only,
            no_init,
            shm: Bytes(shm),
            ulimits,
            sysctls,
        },
    )
}

fn on_disconnect() -> impl Strategy<Value = DisconnectPolicy> {
    of(any::<u64>()).prop_map(|length| match length {
        None => DisconnectPolicy::KeepRunning,
        Some(length) => DisconnectPolicy::StopAfter(Millis(length)),
    })
}

pub(super) fn spec() -> impl Strategy<Value = Box<AppSpec>> {
    let names = (word(), word(), text(), text(), vec(text(), 0..3), vec(text(), 0..3), labels());
    let cpu = (of(any::<u32>()), (of(any::<u64>()), of(any::<u64>())));
    let sizes = (resources(), cpu, any::<u32>(), any::<u64>(), any::<u64>(), disk_rates());
    let rules = (scale(), vec(port(), 0..3), vec(constraint(), 0..3), of(spread()), of(any::<u32>()));
    let times = (any::<u64>(), any::<u64>(), of(any::<u64>()), of(any::<u64>()));
    let parts = (on_disconnect(), traffic(), security(), container(), health());
    (names, sizes, rules, times, parts, super::runs::spec_fields()).prop_map(
        |(names, sizes, rules, times, parts, rest)| {
            let (name, tenant, image, image_digest, command, args, env) = names;
            let (resources, (cpu_weight, (cpu_limit, memory_limit)), processes, scratch, log, disk_rates) = sizes;
            let (scale, ports, constraints, spread, max_per_node) = rules;
            let (stop_grace, drain_deadline, min_ready, rollback_after) = times;
            let (on_disconnect, traffic, security, container, health) = parts;
            Box::new(
                AppSpec {
                    name,
                    tenant,
                    scale,
                    measures_memory: processes % 2 == 1,
                    stop_grace: Millis(stop_grace),
                    drain_deadline: Millis(drain_deadline),
                    min_ready: min_ready.map(Millis),
                    rollback_after: rollback_after.map(Millis),
                    constraints,
                    spread,
                    max_per_node,
                    traffic,
                    ..rest
                }
                .with_image(image)
                .with_resources(resources)
                .with_ports(ports)
                .with_template(|template| {
                    template.main.image_manifests = super::manifests(&image_digest);
                    template.main.image_digest = image_digest;
                    template.main.command = command;
                    template.main.args = args;
                    template.main.env = env;
                    template.main.limits = ReplicaLimits {
                        cpu_weight,
                        cpu_limit: cpu_limit.map(CpuMilli),
                        no_cpu_limit: processes % 2 == 1,
                        scratch_on_disk: processes % 3 == 1,
                        memory_limit: memory_limit.map(Bytes),
                        processes,
                        scratch: Bytes(scratch),
                        log: Bytes(log),
                        disk_rates,
                    };
                    template.network.egress = processes % 2 == 0;
                    template.on_disconnect = on_disconnect;
                    template.main.health = health;
                    template.main.security = security;
                    template.main.options = container;
                }),
            )
        },
    )
}

fn health() -> impl Strategy<Value = HealthChecks> {
    (of(check()), of(check()), of(check())).prop_map(|(startup, liveness, readiness)| HealthChecks {
        startup,
        liveness,
        readiness,
    })
}

fn check() -> impl Strategy<Value = HealthCheck> {
    let action = prop_oneof![
        vec(word(), 0..3).prop_map(|command| CheckAction::Exec { command }),
        (any::<u16>(), word(), btree_map(word(), text(), 0..3)).prop_map(|(port, path, headers)| {
            CheckAction::Http { port, path, headers, follows_redirects: port % 2 == 0 }
        }),
        any::<u16>().prop_map(|port| CheckAction::Tcp { port }),
    ];
    (action, any::<[u64; 3]>(), any::<[u32; 2]>()).prop_map(
        |(action, [delay, period, timeout], [successes, failures])| HealthCheck {
            action,
            initial_delay: Millis(delay),
            period: Millis(period),
            timeout: Millis(timeout),
            success_threshold: successes,
            failure_threshold: failures,
        },
    )
}
