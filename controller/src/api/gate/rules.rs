//! Who may call each gRPC method. A method without a rule cannot be called.

use bellows_core::model::grant::{AccessAction, Grant};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// Users and tokens with the rule's action. The handler checks the tenant and the app.
    Accounts,
    /// The same, but only those that are limited to no tenant.
    ClusterAccounts,
    /// The request has a join token.
    Joining,
    /// The request proves a node's key.
    Renewing,
    Nodes,
    Members,
    /// Accounts, nodes and members.
    Authenticated,
}

#[derive(Clone, Copy)]
pub(super) struct MethodRule {
    pub(super) audience: Audience,
    /// A token that names one of the later actions does not need the first, because its commands make this call too.
    actions: &'static [AccessAction],
    /// Refusals are always recorded.
    pub(super) is_audited: bool,
    /// Its size is not limited, and a revocation ends its response.
    pub(super) is_stream: bool,
    /// In calls, for the rate limit.
    pub(super) cost: u32,
}

impl MethodRule {
    const fn of(audience: Audience) -> Self {
        Self { audience, actions: &[AccessAction::Status], is_audited: false, is_stream: false, cost: 1 }
    }

    const fn on_cluster(self) -> Self {
        Self { audience: Audience::ClusterAccounts, ..self }
    }

    const fn stream(self) -> Self {
        Self { is_stream: true, ..self }
    }

    const fn costing(self, cost: u32) -> Self {
        Self { cost, ..self }
    }

    pub(super) fn action_for(&self, grant: &Grant) -> AccessAction {
        self.actions.iter().copied().rfind(|action| grant.actions.contains(action)).unwrap_or(self.actions[0])
    }
}

const fn needs(actions: &'static [AccessAction]) -> MethodRule {
    MethodRule { actions, ..MethodRule::of(Audience::Accounts) }
}

const fn audited(actions: &'static [AccessAction]) -> MethodRule {
    MethodRule { is_audited: true, ..needs(actions) }
}

/// Lets a follower forward a method that only a newer leader has.
pub(super) const UNKNOWN: MethodRule = MethodRule::of(Audience::Accounts).stream();

pub(super) fn rule(service: &str, method: &str) -> Option<MethodRule> {
    Some(match (service, method) {
        ("bellows.operator.v1.Operator", _) => operator_rule(method)?,
        ("bellows.access.v1.Access", _) => access_rule(method)?,
        // Many servers behind one address join at once, so only failed joins count for its rate.
        ("bellows.node.v1.Nodes", "Join" | "JoinMember") => {
            MethodRule { is_audited: true, ..MethodRule::of(Audience::Joining).costing(0) }
        }
        ("bellows.node.v1.Nodes", "RenewCertificate") => MethodRule::of(Audience::Renewing),
        // The core ends a removed node's session, after its last orders.
        ("bellows.node.v1.Nodes", "Session" | "LocateImage") => MethodRule::of(Audience::Nodes),
        ("bellows.node.v1.Nodes", "Calls" | "FetchBlob" | "WatchMembers" | "WatchSecrets" | "WatchCertificates") => {
            MethodRule::of(Audience::Nodes).stream()
        }
        ("bellows.member.v1.Members", _) => MethodRule::of(Audience::Members),
        ("grpc.health.v1.Health" | "grpc.reflection.v1.ServerReflection", _) => {
            MethodRule::of(Audience::Authenticated).stream()
        }
        _ => return None,
    })
}

fn operator_rule(method: &str) -> Option<MethodRule> {
    use AccessAction::*;
    Some(match method {
        "Status" => needs(&[Status]),
        "Await" => needs(&[Status]).stream(),
        "ListApps" | "Explain" | "ListProblems" => needs(&[Read]),
        "ListRevisions" => needs(&[Read, Apply]),
        "ListReplicas" => needs(&[Read, Apply, Logs, Exec]),
        "ListRuns" => needs(&[Read, Run, Logs]),
        "ListSecrets" => needs(&[Read, Secrets]),
        "ListVolumes" | "ListOperations" => needs(&[Read, Volumes]),
        "ListImages" | "InspectImage" | "ListRegistries" => needs(&[Read, Images]),
        "Stats" => needs(&[Read]).costing(5),
        "Events" => needs(&[Read]).stream().costing(20),
        "CreateLogin" => audited(&[Read]),
        "Logs" => needs(&[Logs]).stream(),
        "AppLog" => needs(&[Logs]).stream().costing(20),
        "Scale" => audited(&[Scale]).costing(2),
        "SetMetric" => needs(&[Metric]),
        "Apply" | "ApplyApps" | "Revise" | "Promote" | "RestartReplica" => audited(&[Apply]).costing(5),
        "RemoveApp" | "KillReplica" => audited(&[Delete]).costing(2),
        "StartRun" | "StopRun" => audited(&[Run]).costing(5),
        "Exec" | "Copy" | "PortForward" => audited(&[Exec]).stream().costing(5),
        "Freeze" => audited(&[Exec]),
        "SetSecret" | "RemoveSecret" => audited(&[Secrets]).costing(2),
        "MissingBlobs" => needs(&[Images]).costing(5),
        "PutBlob" => needs(&[Images]).stream().costing(2),
        "PullImage" => audited(&[Images]).stream().costing(5),
        "RegisterImage" | "RemoveImage" | "UpdateRegistry" => audited(&[Images]).costing(5),
        "BackupVolume" | "BackupVolumes" | "RestoreVolume" => audited(&[Volumes]).stream(),
        "MoveVolume" | "RemoveVolume" | "CancelOperation" => audited(&[Volumes]),
        "ListOrphans" => needs(&[Read, Volumes, Cluster]),
        // For other orphans than replaced volumes, admission checks the action `cluster`.
        "AdoptOrphan" | "RemoveOrphan" => audited(&[Volumes, Cluster]),
        "ListNodes" | "ListMembers" | "ListPools" => needs(&[Read, Cluster]).on_cluster(),
        // With an empty request they only read. Their handlers check a change.
        "UpdateSettings" | "Rebalance" => audited(&[Read, Cluster]).on_cluster(),
        "Backup" => audited(&[Cluster]).on_cluster().stream(),
        "RecordBackup" => audited(&[Cluster]).on_cluster(),
        "SetNodeState" | "RemoveNode" | "PruneImages" | "VerifyImages" | "CreateToken" | "CreateMemberToken"
        | "RemoveMember" | "RotateKey" | "ResumePools" => audited(&[Cluster]).on_cluster(),
        _ => return None,
    })
}

fn access_rule(method: &str) -> Option<MethodRule> {
    use AccessAction::*;
    Some(match method {
        "WhoAmI" => needs(&[Status]),
        // Their handlers check `users` or `tokens`, depending on the request.
        "CreateAccount" | "UpdateAccount" | "RemoveAccount" => audited(&[Status]).costing(5),
        "ListAccounts" => needs(&[Status]),
        "ListQuotas" | "ListTenants" => needs(&[Read]),
        "ReadAudit" => needs(&[Audit]).stream().costing(50),
        "ListJoinTokens" => needs(&[Cluster]).on_cluster(),
        "RemoveJoinToken" | "SetQuota" => audited(&[Cluster]).on_cluster(),
        _ => return None,
    })
}
