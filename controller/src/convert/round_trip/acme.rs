//! Arbitrary data of ACME.

use bellows_core::model::SealedSecret;
use bellows_core::model::acme::*;
use bellows_types::Timestamp;
use proptest::collection::btree_map;
use proptest::option::of;
use proptest::prelude::*;

use super::specs::{text, word};

fn time() -> impl Strategy<Value = Timestamp> {
    any::<u64>().prop_map(Timestamp)
}

fn sealed() -> impl Strategy<Value = SealedSecret> {
    any::<Vec<u8>>().prop_map(SealedSecret)
}

fn settings() -> impl Strategy<Value = AcmeSettings> {
    (of(word()), of(word()), of(word())).prop_map(|(directory, ca_pem, email)| AcmeSettings {
        directory,
        ca_pem,
        email,
    })
}

fn account() -> impl Strategy<Value = AcmeAccount> {
    (sealed(), word(), of(word())).prop_map(|(sealed, directory, email)| AcmeAccount { sealed, directory, email })
}

fn issued() -> impl Strategy<Value = IssuedCertificate> {
    (sealed(), word(), time(), time()).prop_map(|(sealed, directory, not_before, not_after)| IssuedCertificate {
        sealed,
        directory,
        not_before,
        not_after,
    })
}

fn failure() -> impl Strategy<Value = AcmeFailure> {
    (text(), of(time()), any::<bool>()).prop_map(|(cause, retry_after, account_lost)| AcmeFailure {
        cause,
        retry_after,
        account_lost,
    })
}

pub(super) fn acme_change() -> impl Strategy<Value = AcmeChange> {
    let of_host = prop_oneof![
        any::<u32>().prop_map(AcmeHostChange::Attempt),
        issued().prop_map(AcmeHostChange::Issued),
        failure().prop_map(AcmeHostChange::Failed),
        any::<bool>().prop_map(AcmeHostChange::Used),
        Just(AcmeHostChange::Forget),
    ];
    prop_oneof![
        settings().prop_map(AcmeChange::Settings),
        account().prop_map(AcmeChange::Account),
        (word(), of_host).prop_map(|(host, change)| AcmeChange::Host(host, change)),
    ]
}

pub(super) fn acme_state() -> impl Strategy<Value = AcmeState> {
    let host = (of(issued()), any::<u32>(), time(), of(failure()), of(time())).prop_map(
        |(certificate, attempts, attempted, failure, unused_since)| AcmeHost {
            certificate,
            attempts,
            attempted,
            failure,
            unused_since,
        },
    );
    (settings(), of(account()), btree_map(word(), host, 0..3)).prop_map(|(settings, account, hosts)| AcmeState {
        settings,
        account,
        hosts,
    })
}
