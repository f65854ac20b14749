//! The packages, units, samples and manual, mostly on machines in namespaces with systemd as PID 1.

mod artifacts;
mod first_hour;
mod installer;
mod lifecycle;
mod manual;
mod page;
mod pulls;
mod reboot;
mod retirement;
mod samples;
mod settings;
mod setup;
mod testbed;
