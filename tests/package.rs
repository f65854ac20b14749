//! The packages and the manual, on machines in namespaces with systemd as PID 1 and live containers.

mod artifacts;
mod first_hour;
mod lifecycle;
mod manual;
mod page;
mod site;
