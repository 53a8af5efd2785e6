//! The measured programs and their app files.

use clap::ValueEnum;
use serde_json::{Value, json};

use crate::test_cluster::OWN;

/// The page that is warmed up and measured.
pub const MAIN_PAGE: &str = "/";

/// Name of the image of the database.
pub const POSTGRES: &str = "postgres";

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MeasuredProgram {
    /// Node with express
    Node,
    /// Django under gunicorn with two workers, each with a connection to PostgreSQL
    Django,
    /// Tomcat with a JSP
    Tomcat,
    /// Tomcat with a filled heap of 1 GB; it has no targets
    Jvm,
    /// The demo app with 64 MiB of data; it needs no packages
    Demo,
}

/// What an app does while it has no requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenIdle {
    StaysAwake,
    Stops,
    Standby,
    Frozen,
}

impl WhenIdle {
    pub fn word(self) -> &'static str {
        match self {
            Self::StaysAwake => "awake",
            Self::Stops => "cold",
            Self::Standby => "standby",
            Self::Frozen => "frozen",
        }
    }
}

impl MeasuredProgram {
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Django => "django",
            Self::Tomcat => "tomcat",
            Self::Jvm => "jvm",
            Self::Demo => "demo",
        }
    }

    /// Returns the name in rows.
    pub fn label(self) -> &'static str {
        match self {
            Self::Node => "Node",
            Self::Django => "Django",
            Self::Tomcat => "Tomcat",
            Self::Jvm => "JVM with 1 GB heap",
            Self::Demo => "demo",
        }
    }

    pub fn has_targets(self) -> bool {
        self != Self::Jvm
    }

    /// Returns the name of its image, if that is built from Debian's packages.
    pub fn debian_image(self) -> Option<&'static str> {
        match self {
            Self::Node | Self::Django | Self::Tomcat => Some(self.name()),
            Self::Jvm => Some(Self::Tomcat.name()),
            Self::Demo => None,
        }
    }

    /// Returns the reservation of one replica, which is also its limit.
    pub fn memory_mib(self) -> u64 {
        match self {
            Self::Node | Self::Django | Self::Demo => 128,
            Self::Tomcat => 512,
            Self::Jvm => 1536,
        }
    }

    /// Returns a page that runs other code than the main page.
    pub fn other_page(self) -> &'static str {
        if self == Self::Demo { "/slow?ms=1" } else { "/other" }
    }

    fn command(self, when_idle: WhenIdle) -> Value {
        match self {
            // After a freeze that is longer than its timeout, gunicorn kills its workers.
            Self::Django if when_idle == WhenIdle::Frozen => json!(["/app/run", "--timeout", "0"]),
            Self::Node | Self::Django | Self::Tomcat => json!(["/app/run"]),
            Self::Jvm => json!(["/app/run-large"]),
            Self::Demo => json!(["/bellows", "bench", "large-demo"]),
        }
    }
}

/// An app with at most one replica. Its name is also the host name of its route.
#[derive(Clone, Debug)]
pub struct MeasuredApp {
    pub name: String,
    pub program: MeasuredProgram,
    pub when_idle: WhenIdle,
}

impl MeasuredApp {
    /// `purpose` keeps apart the apps that exist at the same time.
    pub fn new(program: MeasuredProgram, when_idle: WhenIdle, purpose: &str) -> Self {
        Self { name: format!("{}-{}-{purpose}", program.name(), when_idle.word()), program, when_idle }
    }

    pub fn file(&self, idle_grace: &str) -> Value {
        let mut file = json!({
            "name": self.name,
            "image": self.program.debian_image().unwrap_or(OWN),
            "command": self.program.command(self.when_idle),
            "env": {"PORT": "8000"},
            "ports": [8000],
            "routes": [{"host": self.name}],
            "resources": {"memory": format!("{}Mi", self.program.memory_mib())},
            // Ten cold starts of Tomcat on two cores take longer than the default.
            "hold": {"time": "2m"},
            "stop_grace": "1s",
        });
        if self.when_idle == WhenIdle::StaysAwake {
            return file;
        }
        file["policy"] = json!({"min": 0, "max": 1, "idle_grace": idle_grace, "concurrency": {"target": 10}});
        if self.when_idle != WhenIdle::Stops {
            file["policy"]["standby"] = json!(1);
            file["policy"]["warm_up"] = json!({"path": MAIN_PAGE});
        }
        if self.when_idle == WhenIdle::Frozen {
            file["policy"]["standby_mode"] = json!("frozen");
        }
        file
    }
}

/// The PostgreSQL server of all Django apps.
#[derive(Clone, Copy, Debug)]
pub struct DjangoDatabase {
    connections: u64,
}

impl DjangoDatabase {
    pub const APP: &str = "db";

    /// Each app has two workers. The rest is for connections that are being closed.
    pub fn for_apps(apps: u32) -> Self {
        Self { connections: 2 * u64::from(apps) + 20 }
    }

    pub fn memory_mib(self) -> u64 {
        128 + 3 * self.connections
    }

    pub fn file(self) -> Value {
        json!({
            "name": Self::APP,
            "image": POSTGRES,
            "command": ["/app/run", "-c", format!("max_connections={}", self.connections)],
            "user": "999:999",
            "ports": [{"port": 5432, "protocol": "tcp"}],
            "resources": {"memory": format!("{}Mi", self.memory_mib()), "scratch": "128Mi", "processes": self.connections + 32},
            "stop_grace": "1s",
            "drain_deadline": "1s",
        })
    }
}
