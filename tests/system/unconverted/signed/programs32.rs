//! A 32-bit program sees inode numbers of 32 bits, and other images keep theirs.

use nydus_tests::image::rawtar::{Entry, symlink};
use nydus_tests::process::nydusify;

use super::*;

/// The `e_machine` of the 32-bit programs that this host can run, that of others, and the loader of the former.
const HOST: (u8, u8, &str) = if cfg!(target_arch = "aarch64") {
    (40, 3, "lib/ld-linux-armhf.so.3")
} else {
    (3, 40, "lib/ld-linux.so.2")
};

/// Returns the header of a static program. It is never run, because not every kernel can.
fn program(machine: u8) -> Entry {
    let header = [&b"\x7fELF\x01\x01\x01"[..], &[0; 9], &[2, 0, machine, 0], &[0; 32]].concat();
    file("program", header).mode(0o755)
}

/// Returns a layer that is large enough to be lazy.
fn large(seed: u64, entry: Entry) -> Result<Layer> {
    Layer::stored(&tar(&[entry, file("data", Content::noise(seed, 9 * MIB).bytes())]))
}

/// Whether a container sees only inode numbers of 32 bits, in its top layer and in the lowest.
fn has_small_numbers(node: &Node, image: &str) -> Result<bool> {
    let numbers = output(node, image, "busybox stat -c %i /data /bin /bin/busybox")?;
    let numbers: Vec<u64> = numbers.lines().map(str::parse).collect::<Result<_, _>>()?;
    ensure!(numbers.len() == 3);
    Ok(numbers.into_iter().all(|number| u32::try_from(number).is_ok()))
}

#[tokio::test(flavor = "multi_thread")]
async fn indexed_image_is_unpacked_and_says_why() -> Result<()> {
    let Some(site) = Site::new("32-indexed")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let (own, foreign, _) = HOST;
    let layers = [shell()?, large(1, program(own))?];
    let image = site.push("own", &layers).await?;
    key.index(&image)?;
    node.cri().await?.pull(&image).await?;
    ensure!(has(&node, &layers[0])? && has(&node, &layers[1])?);
    let report = doctor(&node, Some(&image))?;
    ensure!(report.contains("it has a 32-bit program"), "{report}");

    // The program is in the unpacked base of this one.
    let layers = [&layers[..], &[large(2, empty("more"))?]].concat();
    let image = site.push("above", &layers).await?;
    key.index(&image)?;
    node.cri().await?.pull(&image).await?;
    ensure!(has(&node, &layers[2])?);

    let layers = [shell()?, large(3, program(foreign))?];
    let image = site.push("foreign", &layers).await?;
    key.index(&image)?;
    pull_lazily(&node, &image, &layers[1]).await?;
    ensure!(!has_small_numbers(&node, &image)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn program_above_the_lazy_base_of_another_image_sees_small_numbers() -> Result<()> {
    let Some(site) = Site::new("32-above")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let base = [shell()?, large(1, empty("base"))?];
    let other = site.push("other", &base).await?;
    key.index(&other)?;
    pull_lazily(&node, &other, &base[1]).await?;

    for (name, top, is_indexed, is_small) in [
        ("indexed", large(2, program(HOST.0))?, true, true),
        ("unpacked", Layer::of(&[program(HOST.0)])?, false, true),
        ("foreign", Layer::of(&[program(HOST.1)])?, false, false),
    ] {
        let image = site
            .push(name, &[&base[..], std::slice::from_ref(&top)].concat())
            .await?;
        if is_indexed {
            key.index(&image)?;
        }
        node.cri().await?.pull(&image).await?;
        ensure!(has(&node, &top)? != is_indexed, "{name}");
        // The second container relies on what the first has found.
        for _ in 0..2 {
            ensure!(has_small_numbers(&node, &image)? == is_small, "{name}");
        }
    }
    ensure!(!has_small_numbers(&node, &other)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn converted_image_alone_gets_small_numbers() -> Result<()> {
    let Some(site) = Site::new("32-converted")? else {
        return Ok(());
    };
    let setup = Setup {
        erofs: true,
        complete_after: 1,
        ..trusting(&site, &[])
    };
    let node = lone(&site, "n", &setup)?;
    let work = site.scratch.dir("work")?;
    let (own, foreign, loader) = HOST;
    let cache = format!("{}/cache:1", site.link.host);
    let cached = ["--build-cache", &cache];
    for (name, entry, flags, is_small) in [
        ("own", program(own), &cached[..], true),
        ("cached", program(own), &cached, true),
        ("v5", program(own), &["--fs-version", "5"], true),
        ("referenced", program(own), &["--oci-ref"], true),
        ("loader", symlink(loader, "elsewhere"), &[], true),
        ("foreign", program(foreign), &[], false),
    ] {
        let layers = [shell()?, Layer::of(&[entry])?, Layer::of(&[file("data", name)])?];
        let source = site.push(name, &layers).await?;
        let image = format!("{source}-nydus");
        run(nydusify("convert", &source, &image, &work)?.args(flags))?;
        node.cri().await?.pull(&image).await?;
        ensure!(has_small_numbers(&node, &image)? == is_small, "{name}");
    }
    await_log(&node, "it has a 32-bit program", 1)
}
