//! The packages, units, samples and manual, mostly on machines in namespaces with systemd as PID 1.

mod artifacts;
mod differ;
mod engines;
mod first_hour;
mod gpus;
mod installer;
mod lifecycle;
mod local_user;
mod manual;
pub(crate) mod page;
mod pulls;
mod reboot;
mod replaced;
mod retirement;
mod samples;
mod settings;
mod setup;
mod testbed;
mod too_old;
