//! Matches the names of accounts to images, as kubelet does.

/// Names of Docker Hub, the first as in images.
const HUB: [&str; 4] = [
    "docker.io",
    "index.docker.io",
    "registry-1.docker.io",
    "registry.hub.docker.com",
];

/// Returns the host and the path of a URL, a pattern or an image.
pub(super) fn split(name: &str) -> (String, &str) {
    let name = name.trim().split_once("://").map_or(name.trim(), |(_, rest)| rest);
    let (host, path) = name.split_once('/').unwrap_or((name, ""));
    let host = host.to_ascii_lowercase();
    let is_hub = HUB.contains(&host.as_str());
    (if is_hub { HUB[0].to_owned() } else { host }, path)
}

/// Turns a server of a Docker configuration into a pattern for image names.
pub fn of_server(server: &str) -> String {
    let (host, path) = split(server);
    let mut path = path.split('/').filter(|part| !part.is_empty()).peekable();
    path.next_if(|version| ["v1", "v2"].contains(version));
    [&*host].into_iter().chain(path).collect::<Vec<_>>().join("/")
}

/// Whether a pattern matches an image: `*` matches within one label of the host, the port must be equal, and the path
/// is a prefix.
pub fn matches_image(pattern: &str, image: &str) -> bool {
    let (authority, path) = split(pattern);
    let (wanted, repository) = split(image);
    let (host, port) = authority.split_once(':').unwrap_or((&authority, ""));
    let (wanted, at) = wanted.split_once(':').unwrap_or((&wanted, ""));
    let parts: Vec<&str> = host.split('.').collect();
    let words: Vec<&str> = wanted.split('.').collect();
    parts.len() == words.len()
        && parts.iter().zip(words).all(|(part, word)| glob(part, word))
        && port == at
        && repository.starts_with(path)
}

fn glob(pattern: &str, word: &str) -> bool {
    // The brackets of an IPv6 address are no class.
    pattern == word || glob::Pattern::new(pattern).is_ok_and(|glob| pattern.contains('*') && glob.matches(word))
}

/// Returns the accounts whose servers match an image, in the order in which kubelet tries them.
pub fn matching<S: AsRef<str>, T>(accounts: impl IntoIterator<Item = (S, T)>, image: &str) -> Vec<(S, T)> {
    let mut found = Vec::from_iter(accounts);
    found.retain(|(server, _)| matches_image(&of_server(server.as_ref()), image));
    // In reverse order, a longer pattern comes first, and a wildcard last.
    found.sort_by_cached_key(|(server, _)| std::cmp::Reverse(of_server(server.as_ref())));
    found
}
