use bellows_image::{Digest, Error as StoreError, InvalidDigest};
use bellows_registry::RegistryError;
use tonic::{Code, Status};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageError {
    #[error("the app's image is not given by digest")]
    InvalidDigest(#[from] InvalidDigest),
    #[error("cannot fetch blob {0}: no controller is connected")]
    NotConnected(Digest),
    #[error("cannot fetch blob {digest} from the controller")]
    Fetch {
        digest: Digest,
        #[source]
        source: Box<Status>,
    },
    #[error("the image store failed")]
    Store(#[from] StoreError),
    #[error("cannot run the app as the user {user:?} that its spec names")]
    User {
        user: String,
        #[source]
        source: StoreError,
    },
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("downloaded blob {0} was damaged on disk and is fetched again")]
    Damaged(Digest),
    #[error("the agent shuts down")]
    Interrupted,
}

impl ImageError {
    /// Returns whether another attempt can succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            // A full disk is reported as permanent, so that the leader chooses another node.
            Self::Store(error @ StoreError::Io { .. }) => !error.is_disk_full(),
            // The unpacked image that had a layer is gone or damaged. The next attempt downloads the layer.
            Self::Store(StoreError::MissingBlob { .. }) => true,
            Self::Registry(error) => error.is_transient(),
            Self::NotConnected(_) | Self::Damaged(_) | Self::Interrupted => true,
            Self::Fetch { source, .. } => !matches!(
                source.code(),
                Code::NotFound | Code::InvalidArgument | Code::FailedPrecondition | Code::Unimplemented
            ),
            Self::InvalidDigest(_) | Self::Store(_) | Self::User { .. } => false,
        }
    }
}
