//! Tests of the registry client and its routes against scripted servers ([`server`]), which can misbehave as no HTTP
//! library would. Timeouts are short; no test depends on how long something takes, only on its outcome and its number
//! of requests.

mod auth;
mod blobs;
#[expect(dead_code, reason = "the rest serves the tests of the mirror")]
mod child;
mod credentials;
mod damage;
mod deadlines;
mod dns;
mod docker_registry;
mod http2;
mod manifests;
mod objects;
mod reader;
mod routes;
#[expect(dead_code, reason = "the rest serves the tests of the mirror")]
mod server;
mod stores;
mod tls;
mod uploads;
