//! Formats the results of `dfs bench` as text.

use super::results::{Results, Target, WorkloadResult};
use super::workloads::Unit;
use crate::names::shown;
use crate::output::format::aligned_table;

/// Background load, in CPUs, above which the output includes a warning.
const BACKGROUND_LOAD_MAX: f64 = 0.2;

/// Formats the results as tables with a legend.
pub(crate) fn text(results: &Results) -> String {
    let mut text = match results.rounds {
        1 => "1 round".to_string(),
        rounds => format!("{rounds} rounds"),
    };
    text += &format!(", {} processors", results.cpus);
    text += match results.cold {
        false => ". Reads are warm: the same data was read just before.\n\n",
        true => ". The kernel's caches (but no others) were dropped before reading.\n\n",
    };
    for (index, Target { path, file_system, also }) in results.targets.iter().enumerate() {
        text += &format!("{} = {} ({file_system})", letter(index), shown(&path.to_string_lossy()));
        text += &also
            .iter()
            .map(|also| format!(" and {}", shown(&also.to_string_lossy())))
            .collect::<String>();
        text.push('\n');
    }
    for (unit, speed, cpu) in
        [(Unit::Operations, "op/s", "CPU us"), (Unit::Megabytes, "MB/s", "CPU s/GB")]
    {
        let workloads: Vec<&WorkloadResult> =
            results.workloads.iter().filter(|result| result.workload.unit == unit).collect();
        if !workloads.is_empty() {
            let rows = std::iter::once(heading(speed, cpu, results.targets.len()));
            text.push('\n');
            text += &aligned(&rows.chain(workloads.into_iter().map(row)).collect::<Vec<_>>());
        }
    }
    for workload in &results.skipped {
        let program = workload.program.unwrap_or("its program");
        text += &format!("\n{} was skipped: {program} is not installed.\n", workload.name);
    }
    text += &legend(results.targets.len());
    if results.background_load > BACKGROUND_LOAD_MAX {
        text += &format!(
            "\nOther processes kept {:.1} CPUs busy just before or after the benchmark,\n\
            so speeds are understated and CPU times overstated.\n",
            results.background_load
        );
    }
    text
}

fn legend(targets: usize) -> String {
    let mut text = "\n\
        op/s, MB/s  speed: the median of all rounds\n\
        ±           largest deviation of any round from the median\n\
        CPU         CPU time per operation or per gigabyte; measured for the whole\n\
        \x20           machine, so leave it otherwise idle\n"
        .to_string();
    if targets > 1 {
        text += "A/B         how many times faster A is than B; below 1 it is slower\n";
    }
    text
}

fn letter(target: usize) -> String {
    // Labels run past `Z` after 26 directories, but that many would not fit a line anyway.
    char::from_u32('A' as u32 + target as u32).unwrap_or('?').to_string()
}

fn heading(speed: &str, cpu: &str, targets: usize) -> Vec<String> {
    let mut cells = vec!["workload".to_string()];
    for target in 0..targets {
        cells.extend([format!("{} {speed}", letter(target)), "±".to_string(), cpu.to_string()]);
    }
    cells.extend((1..targets).map(|target| format!("A/{}", letter(target))));
    cells.push("what it does".to_string());
    cells
}

fn row(result: &WorkloadResult) -> Vec<String> {
    let mut cells = vec![result.workload.name.to_string()];
    let targets = result.samples.len();
    for target in 0..targets {
        let speed = result.speed(target);
        let spread = match result.samples[target].len() {
            1 => "-".to_string(),
            _ => format!("{:.0}%", speed.spread() * 100.0),
        };
        cells.extend([number(speed.median), spread, number(result.cpu(target))]);
    }
    cells.extend((1..targets).map(|target| number(result.ratio(target).median)));
    cells.push(result.workload.about.to_string());
    cells
}

/// Formats a number with about three digits, or its whole integer part: `0.012`, `1.23`, `12.3`,
/// `1,234`.
pub(crate) fn number(value: f64) -> String {
    let digits = match value {
        _ if value >= 99.95 => 0,
        _ if value >= 9.995 => 1,
        _ if value >= 0.0995 || value == 0.0 => 2,
        _ => 3,
    };
    let mut text = format!("{value:.digits$}");
    let mut point = text.find('.').unwrap_or(text.len());
    while point > 3 {
        point -= 3;
        text.insert(point, ',');
    }
    text
}

/// Formats a table whose first and last columns are text, and whose other columns are numbers.
fn aligned(rows: &[Vec<String>]) -> String {
    aligned_table(rows, 1..rows[0].len() - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        let shown = [0.0, 0.0123, 0.5, 1.234, 12.34, 99.97, 1234.5, 1234567.0].map(number);
        assert_eq!(shown, ["0.00", "0.012", "0.50", "1.23", "12.3", "100", "1,234", "1,234,567"]);
    }

    #[test]
    fn columns_are_aligned() {
        let rows = [["a", "1", "x y"], ["bcd", "1,000", ""]].map(|row| row.map(String::from));
        assert_eq!(aligned(&rows.map(Vec::from)), "a        1  x y\nbcd  1,000\n");
    }
}
