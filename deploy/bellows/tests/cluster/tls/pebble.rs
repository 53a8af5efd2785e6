//! Let's Encrypt's test authority, with a name server that gives every host one address.

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_testkit::needs;
use serde_json::json;

use super::path;
use crate::support::cli::{BackgroundProcess, Cli};
use crate::support::cluster_processes::free_port;
use crate::support::http::curl;
use crate::{TIMEOUT, eventually};

pub(super) struct Pebble {
    directory: String,
    /// Issues the certificates.
    pub(super) root: PathBuf,
    /// Of its own HTTPS.
    certificate: PathBuf,
    log: PathBuf,
    _processes: [BackgroundProcess; 2],
}

impl Pebble {
    /// It validates every host at `node`, and issues certificates for this many seconds.
    pub(super) fn start(folder: &Path, node: SocketAddr, lifetime: u64) -> Self {
        let [certificate, key, config, root, log] =
            ["pebble.crt", "pebble.key", "pebble.json", "pebble-root.crt", "pebble.log"].map(|name| folder.join(name));
        let [listen, management, dns, dns_management] = [(); 4].map(|()| format!("127.0.0.1:{}", free_port()));
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a valid name");
        let settings = json!({ "pebble": {
            "listenAddress": listen, "managementListenAddress": management, "certificate": certificate, "privateKey": key,
            "httpPort": node.port(), "tlsPort": 1, "certificateValidityPeriod": lifetime,
        } });
        for (file, text) in
            [(&certificate, own.cert.pem()), (&key, own.signing_key.serialize_pem()), (&config, settings.to_string())]
        {
            std::fs::write(file, text).expect("writable");
        }
        let mut names = Command::new(needs::program("pebble-challtestsrv"));
        names.args(["-dns01", &dns, "-management", &dns_management, "-defaultIPv4", &node.ip().to_string()]);
        names.args(["-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="]);
        let mut pebble = Command::new(needs::program("pebble"));
        pebble.args(["-config", path(&config), "-dnsserver", &dns]);
        pebble.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "0")]);
        let processes = [names, pebble].map(|mut command| {
            let log = File::options().create(true).append(true).open(&log).expect("writable");
            BackgroundProcess::start(command.stdout(log.try_clone().expect("a descriptor")).stderr(log))
        });
        let pem = eventually(|| {
            let pem = curl(&["--cacert", path(&certificate), &format!("https://{management}/roots/0")]);
            if pem.starts_with("-----BEGIN") { Ok(pem) } else { Err(pem) }
        });
        std::fs::write(&root, pem).expect("writable");
        Self { directory: format!("https://{listen}/dir"), root, certificate, log, _processes: processes }
    }

    /// Puts a proxy in front of it that answers each kind of request as busy once, and loses some answers.
    pub(super) fn make_busy(&mut self) -> BackgroundProcess {
        let (port, key) = (free_port(), self.certificate.with_extension("key"));
        let authority = self.directory.trim_start_matches("https://").trim_end_matches("/dir");
        let mut proxy = Command::new(needs::program("python3"));
        proxy.args(["-I", "-c", include_str!("busy_authority.py"), &port.to_string(), authority]);
        let log = File::options().append(true).open(&self.log).expect("writable");
        let proxy = BackgroundProcess::start(proxy.arg(&self.certificate).arg(key).stderr(log));
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        eventually(|| TcpStream::connect_timeout(&address, TIMEOUT).map_err(|error| error.to_string()));
        self.directory = format!("https://{address}/dir");
        proxy
    }

    /// Makes it the cluster's authority, which the controllers do not trust yet.
    pub(super) fn choose(&self, cli: &Cli) {
        cli.json(&["settings", "add", "--acme-directory", &self.directory]);
    }

    pub(super) fn trust(&self, cli: &Cli) {
        cli.json(&["settings", "add", "--acme-ca", path(&self.certificate), "--acme-email", "ops@example.org"]);
    }

    pub(super) fn orders(&self) -> usize {
        std::fs::read_to_string(&self.log).expect("it is text").matches("Added order").count()
    }
}
