//! Recognises files and fields of other tools, and suggests the app file or field that does the same in Bellows.

use super::yaml::{Position, YamlNode, YamlValue};

/// Fields of Docker Compose and Kubernetes, and what to use instead.
const FIELDS: [(&str, &str); 25] = [
    ("init_containers", "use `before_release` for a migration, or `depends_on` with an app that has `kind: job`"),
    ("volume_mounts", VOLUMES),
    ("mounts", VOLUMES),
    ("environment", "use `env`"),
    ("env_file", "copy the variables to `env`"),
    ("entrypoint", "use `command`"),
    ("healthcheck", "use `health`, for example `health: {liveness: {tcp: 8080}}`"),
    ("container_name", "use `name`"),
    ("restart", "remove it: Bellows always restarts an app that exits, unless it has `kind: job`"),
    ("networks", "remove it: the apps of a tenant reach each other by name"),
    ("additional_contexts", "use `contexts` in `build`"),
    ("deploy", "use `replicas`, `policy` and `resources`"),
    ("expose", "use `ports`"),
    ("configs", "use `files`"),
    ("limits", "use `resources: {cpu: 250m, memory: 64Mi}`; they are reserved and are also the limits"),
    ("requests", "use `resources: {cpu: 250m, memory: 64Mi}`; they are reserved and are also the limits"),
    ("mem_limit", "use `resources: {memory: 64Mi}`"),
    ("cpus", "use `resources: {cpu: 250m}`"),
    ("instances", "use `replicas`"),
    ("scale", "use `replicas`"),
    ("count", "use `replicas`"),
    ("autoscaling", "use `policy`, for example `policy: {max: 10, cpu: {target: 60%}}`"),
    ("standby", STANDBY),
    ("standby_mode", STANDBY),
    ("warm_up", STANDBY),
];
const STANDBY: &str = "it belongs into `policy`, for example `policy: {min: 0, max: 5, standby: 1, warm_up: {path: /}, concurrency: {target: 10}}`";
const VOLUMES: &str = "use `volumes`, `files`, `host_folders` or `tmpfs`";

/// Returns what to use instead of another tool's field.
pub fn field_advice(name: &str) -> Option<&'static str> {
    // Treats `volumeMounts`, `volume-mounts` and `volume_mounts` alike.
    let fold = |name: &str| name.replace(['_', '-'], "").to_lowercase();
    FIELDS.iter().find(|(field, _)| fold(field) == fold(name)).map(|(_, advice)| *advice)
}

/// Recognises well-known files that are not YAML.
pub fn text_advice(text: &str) -> Option<(Position, String)> {
    let lines = text.lines().map(str::trim).zip(1..);
    let (first, line) = lines.into_iter().find(|(line, _)| !line.is_empty() && !line.starts_with('#'))?;
    let advice = match first.split_whitespace().next()? {
        "FROM" => {
            "this is a Dockerfile; write an app file beside it, for example {name: web, build: .}, or run `bellows image build -t web .`"
        }
        "job" if first.ends_with('{') => {
            "this is a Nomad job; write an app file, for example {name: web, image: \"web:1.2\", replicas: 3}"
        }
        _ => return None,
    };
    Some((Position { line, column: 1 }, advice.to_owned()))
}

/// Returns a message if the documents are a Docker Compose file or Kubernetes manifests.
pub fn document_advice(documents: &[YamlNode]) -> Option<(Position, String)> {
    documents.iter().find_map(|document| compose(document).or_else(|| kubernetes(document)))
}

/// An override file may lack `services`. In an app file, `volumes` and `secrets` are lists.
pub fn is_compose(document: &YamlNode) -> bool {
    let has = |name: &&str| entry(document, name).is_some();
    let is_section = |name: &&str| get(document, &[name]).is_some_and(|node| matches!(node.value, YamlValue::Map(_)));
    let has_sections =
        ["services", "include"].iter().any(has) || ["volumes", "secrets", "configs", "networks"].iter().any(is_section);
    has_sections && !["image", "build", "apiVersion"].iter().any(has)
}

fn compose(document: &YamlNode) -> Option<(Position, String)> {
    let message = "this is a Compose file; name it with -f in `bellows apply`, or convert it with `bellows import`";
    is_compose(document).then(|| (document.position, message.to_owned()))
}

fn kubernetes(document: &YamlNode) -> Option<(Position, String)> {
    let (key, _) = entry(document, "apiVersion")?;
    let kind = get(document, &["kind"]).and_then(text)?;
    let name = get(document, &["metadata", "name"]).and_then(text).unwrap_or("web");
    let replacement = match kind {
        "Service" | "Ingress" => "add `ports` and `routes` to the app file instead".to_owned(),
        "HorizontalPodAutoscaler" => "add a `policy` to the app file instead".to_owned(),
        "ConfigMap" => "add the values to `env` or `files` in the app file instead".to_owned(),
        "Secret" => "use `bellows secret set` and `secrets` in the app file instead".to_owned(),
        "PersistentVolumeClaim" => "add `volumes` to the app file instead".to_owned(),
        _ => {
            let container = ["template", "jobTemplate"]
                .iter()
                .find_map(|template| get(document, &["spec", template, "spec", "containers"]).and_then(first_item));
            let container = container.or_else(|| get(document, &["spec", "containers"]).and_then(first_item));
            let port = container.and_then(|container| get(container, &["ports"])).and_then(first_item);
            let app = Suggestion {
                name,
                image: container.and_then(|container| get(container, &["image"])).and_then(text),
                replicas: get(document, &["spec", "replicas"]).and_then(text),
                port: port.and_then(|port| get(port, &["containerPort"])).and_then(text),
            };
            format!("write an app file instead, for example {app}")
        }
    };
    Some((key.position, format!("this is a Kubernetes manifest ({kind} {name}); {replacement}")))
}

/// An app file on one line.
struct Suggestion<'t> {
    name: &'t str,
    image: Option<&'t str>,
    replicas: Option<&'t str>,
    port: Option<&'t str>,
}

impl std::fmt::Display for Suggestion<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{{name: {}, image: \"{}\"", self.name, self.image.unwrap_or("web:1.2"))?;
        self.replicas.iter().try_for_each(|replicas| write!(f, ", replicas: {replicas}"))?;
        self.port.iter().try_for_each(|port| write!(f, ", ports: [{port}]"))?;
        write!(f, "}}")
    }
}

fn entry<'n>(node: &'n YamlNode, name: &str) -> Option<&'n (YamlNode, YamlNode)> {
    let YamlValue::Map(entries) = &node.value else { return None };
    entries.iter().find(|(key, _)| text(key) == Some(name))
}

fn get<'n>(node: &'n YamlNode, path: &[&str]) -> Option<&'n YamlNode> {
    path.iter().try_fold(node, |node, name| entry(node, name).map(|(_, value)| value))
}

fn first_item(node: &YamlNode) -> Option<&YamlNode> {
    let YamlValue::List(items) = &node.value else { return None };
    items.first()
}

fn text(node: &YamlNode) -> Option<&str> {
    match &node.value {
        YamlValue::Text(text) | YamlValue::Plain(text) => Some(text),
        _ => None,
    }
}
