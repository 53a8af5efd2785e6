//! The programs in the replicas, beside the demo app: a gRPC server, a caller of other apps, and this machine's PostgreSQL.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_image::build::{BuildConfig, Content, FileSpec, executable_with_libraries};
use bellows_image::{Digest, Store};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tonic_health::ServingStatus;

use super::clients::{self, LIFETIMES, NameLookups, PostgresSession, Tallies};
use crate::traffic::HttpClient;

pub const PORT: u16 = 8080;
pub const POSTGRES_PORT: u16 = 5432;
pub const POSTGRES_IMAGE: &str = "bench-postgres";
/// Between two messages of a gRPC stream.
const STREAM_INTERVAL: Duration = Duration::from_millis(25);
/// A pool keeps most of its connections, and renews some.
const POOL: [Duration; 4] = [Duration::from_secs(1), Duration::MAX, Duration::MAX, Duration::MAX];

/// Serves gRPC's health service, whose status keeps changing for those who watch it.
pub async fn serve_grpc() -> Result<(), Failure> {
    let (reporter, service) = tonic_health::server::health_reporter();
    tokio::spawn(async move {
        for status in [ServingStatus::Serving, ServingStatus::NotServing].into_iter().cycle() {
            reporter.set_service_status("", status).await;
            tokio::time::sleep(STREAM_INTERVAL).await;
        }
    });
    let server = tonic::transport::Server::builder().add_service(service);
    server.serve((Ipv4Addr::UNSPECIFIED, PORT).into()).await.map_err(|error| Failure::from_error(&error))
}

/// Calls the apps `web` and `db`. Each connection to its own port gets the counts since the previous one.
pub async fn call_apps(has_database: bool) -> Result<(), Failure> {
    let address = async |name, port| -> Result<SocketAddr, Failure> {
        let found = tokio::net::lookup_host((name, port)).await?.next();
        found.ok_or_else(|| Failure::failed(format!("the app {name} has no address")))
    };
    let tallies = Tallies::default();
    let run = async {
        clients::start::<NameLookups>("web", &[Duration::ZERO], &tallies);
        clients::start::<HttpClient>((address("web", PORT).await?, "web"), &LIFETIMES, &tallies);
        if has_database {
            clients::start::<PostgresSession>(address("db", POSTGRES_PORT).await?, &POOL, &tallies);
        }
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
        loop {
            let (mut stream, _) = listener.accept().await?;
            stream.write_all(&serde_json::to_vec(&tallies.take()).map_err(std::io::Error::from)?).await?;
        }
    };
    tokio::task::LocalSet::new().run_until(run).await
}

/// Returns the folder of the newest PostgreSQL server that Debian's packages have installed.
pub fn postgres_home() -> Option<PathBuf> {
    let homes = std::fs::read_dir("/usr/lib/postgresql").ok()?.flatten().map(|entry| entry.path());
    homes.filter(|home| home.join("bin/initdb").exists()).max()
}

/// Builds an image that creates an empty database at each start.
pub fn postgres_image(store: &Store, home: &Path) -> bellows_image::Result<Digest> {
    let own = ["bin/initdb", "bin/postgres", "lib/plpgsql.so", "lib/dict_snowball.so"].map(|file| home.join(file));
    let mut files = BTreeMap::new();
    for program in own.iter().map(PathBuf::as_path).chain(["/bin/sh", "/usr/bin/locale"].map(Path::new)) {
        files.extend(executable_with_libraries(program)?.into_iter().map(|file| (file.path.clone(), file)));
    }
    let mut data = vec![PathBuf::from("/usr/share/postgresql"), PathBuf::from("/usr/share/zoneinfo/UTC")];
    while let Some(path) = data.pop() {
        match std::fs::read_dir(&path) {
            Ok(entries) => data.extend(entries.flatten().map(|entry| entry.path())),
            Err(_) if !path.exists() => {}
            Err(_) => drop(
                files.insert(path.clone(), FileSpec { path: path.clone(), mode: 0o644, content: Content::File(path) }),
            ),
        }
    }
    let users = Content::Bytes(b"postgres:x:999:999::/tmp:/bin/sh\n".to_vec());
    let mut files: Vec<_> = files.into_values().collect();
    files.push(FileSpec { path: "/etc/passwd".into(), mode: 0o644, content: users });
    files.push(FileSpec { path: "/tmp".into(), mode: 0o1777, content: Content::Folder });
    let script =
        "initdb -A trust && echo host all all all trust >>$PGDATA/pg_hba.conf && exec postgres -h 0.0.0.0 -k /tmp";
    let config = BuildConfig {
        entrypoint: ["/bin/sh", "-c", script].map(str::to_owned).into(),
        env: vec!["PGDATA=/tmp/data".to_owned(), format!("PATH={}/bin:/usr/bin", home.display())],
        user: "999:999".to_owned(),
        ..BuildConfig::default()
    };
    store.build(POSTGRES_IMAGE, &files, &config)
}
