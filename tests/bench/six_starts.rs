//! The six starts, as a table and, into the file that `CHART` names, as a chart.

use anyhow::Result;
use nydus_tests::node::six_starts::{NAMES, SixStarts};

use crate::fixture::{Fixture, Variant};
use crate::series::Series;

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let images = [Variant::Source, Variant::Nydus].map(|it| fixture.throttled_name(it));
    let setup = fixture.setup();
    let workload = &fixture.workloads[fixture.workloads.len() - 1];
    let images = images.each_ref().map(String::as_str);
    let interrupted = &fixture.interrupted;
    let starts = SixStarts {
        setup: &setup,
        images,
        command: &workload.command,
        interrupted,
    };
    let mut rows = [(); 6].map(|()| Series::default());
    for round in 0..fixture.rounds {
        let seconds = starts.measure(&fixture.dir(&format!("six-{round}"))?).await?;
        rows.iter_mut()
            .zip(seconds)
            .for_each(|(row, seconds)| row.push(seconds));
    }
    println!(
        "\n## The six starts, until `{}` exits\n\n| | seconds | of the first row |\n| --- | ---: | ---: |",
        workload.name
    );
    NAMES
        .iter()
        .zip(&rows)
        .for_each(|(name, row)| println!("| {name} | {row} | {:.2} |", row.ratio(&rows[0])));
    std::env::var_os("CHART").map_or(Ok(()), |path| {
        Ok(std::fs::write(path, chart(rows.each_ref().map(Series::median)))?)
    })
}

/// Its colors suit a light page and a dark one.
fn chart(seconds: [f64; 6]) -> String {
    let longest = seconds.into_iter().fold(f64::MIN_POSITIVE, f64::max);
    let bar = |(row, (name, seconds)): (u32, (&str, f64))| {
        let top = 30 + 26 * row;
        let width = 380.0 * seconds / longest;
        let color = if row == 0 { "#8892a0" } else { "#2f81f7" };
        let line = top + 14;
        let end = 186.0 + width;
        format!(
            "<text x=\"172\" y=\"{line}\" text-anchor=\"end\">{name}</text>\
             <rect x=\"180\" y=\"{top}\" width=\"{width:.0}\" height=\"18\" rx=\"2\" fill=\"{color}\"/>\
             <text x=\"{end:.0}\" y=\"{line}\">{seconds:.1} s</text>\n"
        )
    };
    let bars: String = (0..).zip(NAMES.into_iter().zip(seconds)).map(bar).collect();
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"620\" height=\"186\" font-family=\"sans-serif\" font-size=\"13\" fill=\"#737d8c\">\n\
         <text x=\"180\" y=\"16\" font-weight=\"bold\">From the pull until the application has run</text>\n{bars}</svg>\n"
    )
}
