//! The threads of the ingress: what each has, what they share, and how connections are spread over them.

pub(crate) mod listeners;
pub(crate) mod routes;
pub(crate) mod state;
pub(crate) mod thread_balance;
pub(crate) mod worker;
