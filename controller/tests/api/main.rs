//! A live controller through gRPC and HTTP. These tests are one binary, because each binary would compile the clients again.

mod agents;
mod dashboard;
mod operators;
mod restored;
mod security;
mod support;
