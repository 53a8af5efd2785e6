//! Builds a request for any gRPC method from its definition, by the names of its fields.

use bellows_proto::types::{AppSpec, ReplicaId};
use prost::Message;
use prost::encoding::{bytes, uint64};
use prost_types::field_descriptor_proto::Type;
use prost_types::{FileDescriptorSet, MethodDescriptorProto};

/// The objects of one tenant.
#[derive(Clone)]
pub struct TenantObjects {
    pub spec: AppSpec,
    pub replica: ReplicaId,
}

pub struct Definitions(FileDescriptorSet);

impl Definitions {
    pub fn read() -> Self {
        Self(FileDescriptorSet::decode(bellows_proto::DESCRIPTORS).expect("descriptors"))
    }

    /// Returns each with its path.
    pub fn methods(&self) -> Vec<(String, &MethodDescriptorProto)> {
        let services =
            self.0.file.iter().flat_map(|file| file.service.iter().map(move |service| (file.package(), service)));
        services
            .flat_map(|(package, service)| {
                service
                    .method
                    .iter()
                    .map(move |method| (format!("/{package}.{}/{}", service.name(), method.name()), method))
            })
            .collect()
    }

    /// The request changes nothing that a later one needs.
    pub fn request(&self, message: &str, target: &TenantObjects) -> Vec<u8> {
        let (package, name) = message[1..].rsplit_once('.').expect("a full name");
        let mut known = self.0.file.iter().filter(|file| file.package() == package).flat_map(|file| &file.message_type);
        let mut encoded = Vec::new();
        for field in &known.find(|one| one.name() == name).expect(message).field {
            let number = field.number().cast_unsigned();
            let value: Vec<u8> = match (field.r#type(), field.name()) {
                (Type::String, "tenant") => target.spec.tenant.as_str().into(),
                (Type::String, "name") if name == "PullImageRequest" => "127.0.0.1:1/web".into(),
                (Type::String, "host") => "127.0.0.1:1".into(),
                (Type::String, "app" | "name" | "names" | "subject" | "id") => "web".into(),
                (Type::String, "role") => "viewer".into(),
                (Type::String, "path" | "command") => "/bin/true".into(),
                (Type::String, "digest") => crate::support::digest_of(b"unknown").into(),
                (Type::Message, "spec") => target.spec.encode_to_vec(),
                (Type::Message, "replica") => target.replica.encode_to_vec(),
                (
                    Type::Message,
                    "apps" | "begin" | "target" | "account" | "execution" | "copy" | "logout" | "add" | "access",
                ) => self.request(field.type_name(), target),
                (_, "expected_generation" | "roll_back_to" | "is_token" | "enabled" | "require_login") => {
                    uint64::encode(number, &999, &mut encoded);
                    continue;
                }
                (_, "protocol") => {
                    uint64::encode(number, &bellows_proto::PROTOCOL.into(), &mut encoded);
                    continue;
                }
                _ => continue,
            };
            bytes::encode(number, &value, &mut encoded);
        }
        encoded
    }
}
