//! `bellows member`.

use bellows_cli::requests;
use bellows_proto::operator::{ListMembersResponse, Member, RemoveMemberRequest, RotateKeyRequest};
use clap::Subcommand;
use serde_json::json;

use super::{recovery, token};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub enum MemberCommand {
    /// List the controllers; also works without a leader
    #[command(
        alias = "list",
        after_help = "Example:\n  bellows member ls\n\n\
        JSON: {feature_level, members: [{id, address, role, reachable, version, feature_level, behind, dashboard, problems}]}"
    )]
    Ls,
    /// Remove a controller; refused if the others would have no quorum
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  bellows member remove m3\n\nJSON: {id, state: \"removed\"}"
    )]
    Remove {
        /// The controller's id
        #[arg(value_parser = member_id)]
        member: u64,
    },
    /// Create a token for a new controller; the old one is removed when the new one has caught up
    #[command(after_help = "Example:\n  bellows member replace m3\n\nJSON: {token, expires_unix_ms, controller}")]
    Replace {
        /// The old controller's id
        #[arg(value_parser = member_id)]
        member: u64,
    },
    Recover(recovery::RecoverArgs),
    /// Seal all secrets with a new cluster key; every controller must answer
    #[command(after_help = "Example:\n  bellows member rotate-key\n\nJSON: {secrets}")]
    RotateKey,
}

fn member_id(text: &str) -> Result<u64, String> {
    text.strip_prefix('m')
        .unwrap_or(text)
        .parse()
        .map_err(|_| "expected an id from `bellows member ls`, for example m2".to_owned())
}

pub async fn run(command: MemberCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        MemberCommand::Recover(arguments) => recovery::recover(&arguments, globals),
        MemberCommand::Replace { member } => {
            token::for_controller(token::DEFAULT_VALID_MS, Some(member), globals).await
        }
        MemberCommand::Ls => print(requests::list_members(&mut Connection::open(globals)?).await?, globals),
        MemberCommand::Remove { member: id } => {
            Connection::open(globals)?
                .call(async |client| client.remove_member(RemoveMemberRequest { id }).await)
                .await?;
            output::result(globals, &json!({ "id": format!("m{id}"), "state": "removed" }), &format!("m{id} removed"))
        }
        MemberCommand::RotateKey => {
            let request = RotateKeyRequest { idempotency_key: crate::connection::idempotency_key() };
            let secrets =
                Connection::open(globals)?.call(async |client| client.rotate_key(request.clone()).await).await?.secrets;
            output::result(
                globals,
                &json!({ "secrets": secrets }),
                &format!("the new key seals the authority and {secrets} other secrets"),
            )
        }
    }
}

fn print(list: ListMembersResponse, globals: &Globals) -> Result<(), Failure> {
    if globals.json() {
        let members: Vec<_> = list.members.iter().map(as_json).collect();
        return output::json(&json!({ "feature_level": list.feature_level, "members": members }));
    }
    if !list.members.iter().any(|member| member.role == "leader") {
        output::message!(
            "warning: no leader. Start a majority of the controllers; if they are lost for good, run `bellows member recover`"
        );
    }
    let mut table = Table::new(&["ID", "ADDRESS", "ROLE", "VERSION", ">BEHIND", "PROBLEMS"]);
    for Member { id, address, role, version, behind, problems, reachable, .. } in list.members {
        let behind = if reachable { behind.to_string() } else { String::new() };
        table.row(vec![format!("m{id}"), address, role, version, behind, problems.join(". ")]);
    }
    table.print("")
}

fn as_json(member: &Member) -> serde_json::Value {
    let Member { id, address, role, reachable, version, feature_level, behind, dashboard, problems } = member;
    json!({
        "id": format!("m{id}"), "address": address, "role": role, "reachable": reachable, "version": version,
        "feature_level": feature_level, "behind": behind, "dashboard": dashboard, "problems": problems,
    })
}
