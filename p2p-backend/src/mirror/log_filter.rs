//! The log filter of the daemon.

use super::Config;

impl Config {
    /// Returns `log_level` as the filter to install.
    ///
    /// The gossip libraries warn of what any restart of a peer causes, so they log only from `debug` on, or by name.
    pub fn log_filter(&self) -> String {
        let verbose = self.log_level.split(',').any(|directive| matches!(directive.trim(), "debug" | "trace"));
        let libraries = if verbose { "libp2p_swarm=warn" } else { "libp2p=off,yamux=off,multistream_select=off" };
        format!("{libraries},{}", self.log_level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossip_libraries_log_only_on_request() {
        use tracing_subscriber::layer::SubscriberExt as _;
        for (level, logs) in
            [("info", false), ("debug", true), ("info,libp2p_gossipsub=warn", true), ("libp2p=warn", true)]
        {
            let filter = Config { log_level: level.into(), ..Config::default() }.log_filter();
            let subscriber = tracing_subscriber::registry().with(tracing_subscriber::EnvFilter::new(filter));
            let warns = || tracing::enabled!(target: "libp2p_gossipsub::behaviour", tracing::Level::WARN);
            assert_eq!(tracing::subscriber::with_default(subscriber, warns), logs, "{level}");
        }
    }
}
