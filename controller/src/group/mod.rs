//! Changes the members and the settings of the cluster. The rules are in `bellows_core::model::group`.

mod keys;
mod list;
pub(crate) mod preflight;
mod upkeep;

use std::sync::Arc;

use bellows_core::input::{Request, Requester};
use bellows_core::model::group::{
    GroupError, GroupState, MemberRecord, MemberToken, ObservedMember, ObservedMembers, port_of,
};
use bellows_proto::member::MemberStatus;
use bellows_proto::node::{JoinMemberRequest, JoinMemberResponse};
use bellows_registry::blocking;
use bellows_types::error_chain;
use bellows_types::feature_level;
use bellows_types::wire::InvalidField;
use tokio::sync::Mutex;
use tonic::Status;

use crate::auth::ApiCall;
use crate::auth::{hash_secret, key_fingerprint};
use crate::clock::Clock;
use crate::config::PermittedOptions;
use crate::driver::Handle;
use crate::identity::MemberIdentity;
use crate::peers::Peers;
use crate::status::accepted;

/// A member's position is half a second old, so under load it is always somewhat behind.
const CAUGHT_UP_WITHIN_ENTRIES: u64 = 2_000;

pub(crate) struct GroupService {
    pub(crate) driver: Handle,
    pub(crate) peers: Arc<Peers>,
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) clock: Clock,
    /// See `ControllerConfig::permitted`.
    pub(crate) initial_settings: PermittedOptions,
    /// Held while the group is read, changed and committed, and while keys are rotated.
    pub(crate) changing: Mutex<()>,
}

impl GroupService {
    pub(crate) fn new(
        driver: Handle,
        peers: Arc<Peers>,
        identity: Arc<MemberIdentity>,
        clock: Clock,
        initial_settings: PermittedOptions,
    ) -> Arc<Self> {
        Arc::new(Self { driver, peers, identity, clock, initial_settings, changing: Mutex::default() })
    }

    /// Returns the stored group. While there is none, it consists of this controller and its flags.
    pub(crate) async fn current(&self) -> Result<GroupState, Status> {
        let mut group = self.driver.read(|core| core.model().group.clone()).await?;
        if group.version == 0 {
            let MemberStatus { id, address, dashboard, .. } = self.peers.own();
            let key = key_fingerprint(&self.identity.key);
            let dashboard_port = port_of(&dashboard);
            group.members.insert(id, MemberRecord { key, address, voter: true, replaces: None, dashboard_port });
            (group.last_member, group.feature_level) = (id, group.level_in_use());
            group.permitted = self.initial_settings.clone();
        }
        Ok(group)
    }

    /// Commits what `change` does to the group, with the description that it returns.
    async fn update(
        &self,
        by: Requester,
        change: impl FnOnce(&mut GroupState) -> Result<String, GroupError>,
    ) -> Result<GroupState, Status> {
        let _one_at_a_time = self.changing.lock().await;
        let before = self.current().await?;
        let mut group = before.clone();
        let description = match change(&mut group) {
            Ok(_) if group == before => return Ok(group),
            Ok(description) => description,
            Err(error) => return Err(self.refuse(&error).await),
        };
        group.version += 1;
        let request = Request::SetGroup { group: Box::new(group.clone()), description };
        accepted(self.driver.request(by, "", request).await?).map(|_| group)
    }

    /// Asks the core to raise the cluster's feature level, until that is the latest one.
    pub(crate) async fn raise_feature_level(&self) -> Result<(), Status> {
        if self.peers.group().feature_level >= feature_level::LATEST {
            return Ok(());
        }
        // No controller with a lower level may join meanwhile.
        let _one_at_a_time = self.changing.lock().await;
        let request = Request::RaiseFeatureLevel { offered: self.current().await?.offered_level(&self.observed()) };
        accepted(self.driver.request(Requester::Controller("the leader".to_owned()), "", request).await?).map(drop)
    }

    async fn refuse(&self, error: &GroupError) -> Status {
        match error {
            GroupError::IsLeader(_) => {
                self.hand_over().await;
                Status::unavailable(error.to_string())
            }
            GroupError::UnknownMember(_) => Status::not_found(error.to_string()),
            _ => Status::failed_precondition(error.to_string()),
        }
    }

    async fn save_identity(&self) -> Result<(), Status> {
        let identity = self.identity.clone();
        blocking(move || identity.save()).await.map_err(|error| Status::failed_precondition(error_chain(&error)))
    }

    pub(crate) async fn add_token(&self, by: &ApiCall, hash: String, token: MemberToken) -> Result<(), Status> {
        let description = "a token for a controller was created".to_owned();
        self.update(by.requester.clone(), |group| group.add_token(hash, token, self.clock.now()).map(|()| description))
            .await
            .map(drop)
    }

    pub(crate) async fn remove_token(&self, by: &ApiCall, hash: &str) -> Result<(), Status> {
        let remove = |group: &mut GroupState| {
            group.tokens.remove(hash);
            Ok("a token for a controller was revoked".to_owned())
        };
        self.update(by.requester.clone(), remove).await.map(drop)
    }

    pub(crate) async fn join(&self, request: JoinMemberRequest) -> Result<JoinMemberResponse, Status> {
        let JoinMemberRequest { token, certificate_request_der, address, feature_level } = request;
        if address.contains(',')
            || !address.parse::<http::uri::Authority>().is_ok_and(|address| address.port().is_some())
        {
            return Err(InvalidField::new("address", "is not HOST:PORT; check --advertise").into());
        }
        feature_level::check("the joining controller", feature_level)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let key = self.identity.authority.check_request(&certificate_request_der);
        let key = key_fingerprint(&key.map_err(|error| Status::invalid_argument(error_chain(&error)))?.0);
        let mut id = 0;
        let join = |group: &mut GroupState| {
            id = group.join(&hash_secret(&token), key, address.clone(), self.clock.now())?;
            group.check_feature_level(feature_level).map(|()| format!("controller m{id} at {address} joined"))
        };
        self.update(Requester::Joining("its token".to_owned()), join).await?;
        let (sealed_authority, cluster_keys) = (self.identity.sealed_authority().0, self.identity.cluster_key.export());
        Ok(JoinMemberResponse { id, group: self.identity.group, cluster_keys, sealed_authority })
    }

    pub(crate) async fn remove(&self, by: &ApiCall, id: u64) -> Result<(), Status> {
        let description = format!("controller m{id} removed");
        self.update(by.requester.clone(), |group| {
            group.remove(id, self.peers.id, &self.observed()).map(|()| description)
        })
        .await
        .map(drop)
    }

    pub(crate) async fn update_settings(
        &self,
        by: &ApiCall,
        add: PermittedOptions,
        remove: PermittedOptions,
    ) -> Result<PermittedOptions, Status> {
        let update = |group: &mut GroupState| {
            group.permitted.update(add, remove);
            Ok("the settings changed".to_owned())
        };
        Ok(self.update(by.requester.clone(), update).await?.permitted)
    }

    fn observed(&self) -> ObservedMembers {
        let own = self.peers.own();
        let observe = |other: MemberStatus| ObservedMember {
            caught_up: other.group_version == self.peers.group().version
                && other.applied + CAUGHT_UP_WITHIN_ENTRIES >= own.applied
                && other.missing_images <= own.missing_images,
            address: other.address,
            dashboard_port: port_of(&other.dashboard),
            feature_level: other.feature_level,
        };
        self.peers.reachable().into_iter().map(|(id, status)| (id, observe(status))).collect()
    }
}
