//! Converts gRPC errors into failures. The controller's own messages already name the object and the remedy.

use bellows_types::error_chain;
use bellows_views::ErrorCode;
use tonic::{Code, Status};

use crate::failure::{Failure, FailureKind};

/// Whether the connection broke. A status that the controller sent has no source.
pub fn is_broken(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Converts a rejected request, or a response that broke off.
pub fn failure(status: &Status) -> Failure {
    if is_broken(status) {
        return Failure::new(
            FailureKind::Unreachable,
            format!("the connection to the controller was lost: {}", message(status)),
        )
        .hint("the controller may have restarted: run the command again");
    }
    let mut failure = Failure::new(status.code().into(), message(status));
    failure.code = ErrorCode::of(status);
    failure.is_denied = status.code() == Code::PermissionDenied;
    match hint(status.code()) {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

fn message(status: &Status) -> String {
    match (status.message(), std::error::Error::source(status)) {
        ("", Some(source)) => error_chain(source),
        ("", None) => format!("the controller returned the error \"{}\" without a message", status.code()),
        (message, _) => message.to_owned(),
    }
}

fn hint(code: Code) -> Option<&'static str> {
    match code {
        Code::Unauthenticated => Some("pass a valid credential with --credential or $BELLOWS_CREDENTIAL"),
        Code::PermissionDenied => {
            Some("`bellows whoami` shows what this credential may do; pass another one with --credential")
        }
        Code::Unimplemented => Some(
            "the controller or an agent runs another version of Bellows; compare `bellows status` and `bellows nodes` with `bellows --version`",
        ),
        Code::Internal | Code::Unknown | Code::DataLoss => {
            Some("check the controller's log; this is probably a bug in Bellows")
        }
        _ => None,
    }
}
