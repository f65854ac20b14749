//! Pods hand files to each other with curl.

use nydus_tests::needs::met;

use super::*;

const TOKEN: &str = "0123456789abcdef0123";
const CURL: &[Need] = &[Need::Program("curl")];

/// Returns settings with the section, which has these further keys.
fn with_handoffs(site: &Site, top: &str, section: &str) -> Result<String> {
    let file = site.scratch.path().join("token");
    std::fs::write(&file, format!("{TOKEN}\n"))?;
    Ok(format!("{top}\n[handoff]\ntoken_file = {file:?}\n{section}"))
}

/// Returns the status and the body.
fn curl(node: &Member, token: &str, path: &str, words: &[&str]) -> Result<(u16, Vec<u8>)> {
    let mut curl = Command::new("curl");
    curl.current_dir(&node.dir).args([
        "-s",
        "--noproxy",
        "*",
        "-w",
        "%{stderr}%{http_code}",
        "--oauth2-bearer",
        token,
    ]);
    let output = curl.args(words).arg(format!("http://{}{path}", node.host)).output()?;
    Ok((String::from_utf8(output.stderr)?.parse()?, output.stdout))
}

fn put(node: &Member, content: &Content, words: &[&str]) -> Result<(u16, String)> {
    std::fs::write(node.dir.join("checkpoint"), content.bytes())?;
    let (status, body) = curl(node, TOKEN, "/handoff/", &[&["-T", "checkpoint"], words].concat())?;
    Ok((status, String::from_utf8(body)?.trim().to_owned()))
}

#[test]
fn file_reaches_another_node_by_its_name_and_the_token() -> Result<()> {
    if !met(CURL) {
        return Ok(());
    }
    let mut site = Site::new("handoff")?;
    let settings = with_handoffs(&site, "", "")?;
    let [mut one, two, off] = site.cluster([&settings, &settings, ""])?;
    let mut names = Vec::new();
    for (size, words) in [
        (0, &[][..]),
        (5 * MIB + 1, &[]),
        (5 * MIB + 1, &["-H", "Transfer-Encoding: chunked"]),
    ] {
        let content = Content::noise(1, size);
        let (status, name) = put(&one, &content, words)?;
        ensure!(status == 201 && !names.contains(&name), "{status} {name}");
        let path = format!("/handoff/{name}");
        ensure!(
            curl(&two, TOKEN, &path, &[])? == (200, content.bytes().to_vec()),
            "{size} {words:?}"
        );
        ensure!(curl(&two, "wrong", &path, &[])?.0 == 401 && two.get(&path, &[])?.status == 401);
        ensure!(curl(&off, TOKEN, &path, &[])?.0 == 403);
        names.push(name);
    }
    ensure!(curl(&one, "wrong", "/handoff/", &["-T", "checkpoint"])?.0 == 401);
    ensure!(curl(&one, TOKEN, "/handoff/../puts", &["--path-as-is"])?.0 == 404);
    let operators = one.run(&["put", "checkpoint"])?.replace("put://", "/handoff/");
    ensure!(curl(&one, TOKEN, &operators, &[])?.0 == 404);

    one.mirror.crash()?;
    one.restart()?;
    let path = format!("/handoff/{}", names[1]);
    ensure!(curl(&one, TOKEN, &path, &["-r", "7-"])? == (206, Content::noise(1, 5 * MIB + 1).bytes()[7..].to_vec()));
    ensure!(curl(&one, TOKEN, &path, &["-r", "9000000-"])?.0 == 416);
    ensure!(curl(&one, TOKEN, "/handoff/", &["-C", "1000", "-T", "checkpoint"])?.0 == 400);
    std::fs::write(site.scratch.path().join("token"), "another token of this length")?;
    ensure!(curl(&one, TOKEN, &path, &[])?.0 == 401);
    Ok(())
}

#[test]
fn handoffs_leave_room_for_pins_and_expire() -> Result<()> {
    if !met(CURL) {
        return Ok(());
    }
    let mut site = Site::new("handoff-room")?;
    site.hub.push("o/m", &model(1, 3 * MIB));
    let lasting = with_handoffs(&site, "quota = '16MiB'", "")?;
    let brief = with_handoffs(&site, "quota = '16MiB'", "lifetime = '3s'")?;
    let [mut node, other] = site.cluster([&lasting, &brief])?;
    ensure!(put(&node, &Content::noise(2, 3 * MIB), &[])?.0 == 201);
    node.restart()?;
    for words in [&[][..], &["-H", "Transfer-Encoding: chunked"]] {
        let (status, said) = put(&node, &Content::noise(3, MIB + 1), words)?;
        ensure!(
            status == 507 && said.contains("handoffs may take 4.0 MiB"),
            "{status} {said}"
        );
    }
    node.run(&["cache", "pin", "hf://o/m"])?;

    let is_taken = |seed| {
        put(&other, &Content::noise(seed, 3 * MIB), &[])
            .ok()
            .filter(|(status, _)| *status == 201)
    };
    let (_, name) = other.mirror.until("an upload", || is_taken(4))?;
    other.until(|other| curl(other, TOKEN, &format!("/handoff/{name}"), &[]).is_ok_and(|(status, _)| status == 404))?;
    other
        .mirror
        .until("the room of the expired file", || is_taken(5))
        .map(drop)
}
