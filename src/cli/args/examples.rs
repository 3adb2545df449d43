//! The examples at the end of the common commands' help.

use clap::Command;

const PATHS: &str = "\
In a mount, `.`, `./NAME` and `../NAME` mean what they mean to ls, as does a path through a mount \
point. Other paths start at the root of the cluster. So does a bare NAME, but it is refused \
where it could mean `./NAME`.";

const FILE_EXAMPLES: &str = "\
put notes.txt /notes.txt
put -r --exclude '*.o' project /
put --tar data.tar.gz /data
get /notes.txt -
get -r /results backup
cat /job/log
ls -l .
ls --where /data
mkdir -p /run/1
rm -r ./build
mv ./out /results/
stat ./lock
du .
du --depth 1 /
fork ./project ./project-2
fork /project/.snap/base /run/1
snapshot . base
snapshot /project
diff ./.snap/base .
quota .
quota /run/1 20GiB --files 1000000
save --keep 3 /var/backups/dfs /project";

const OTHER_EXAMPLES: &str = "\
restore /var/backups/dfs /project
df --breakdown
status --watch
up --hosts a,b,c /tmp/job
run --hosts a,b,c /tmp/job -- make -C /tmp/job
down /tmp/job
keygen dfs.secret
keygen --role client --secret-file dfs.secret client.secret";

/// Appends the subcommand's examples, if it has any.
pub(crate) fn append(command: Command) -> Command {
    let select = |all: &str| -> String {
        let own = all.lines().filter(|line| line.split(' ').next() == Some(command.get_name()));
        own.map(|line| format!("\n  dfs {line}")).collect()
    };
    let added = match (select(FILE_EXAMPLES), select(OTHER_EXAMPLES)) {
        (lines, _) if !lines.is_empty() => format!("{PATHS}\n\nExamples:{lines}"),
        (_, lines) if !lines.is_empty() => format!("Examples:{lines}"),
        _ => return command,
    };
    let before = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    command.after_help(before + &added)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, parse};

    #[test]
    fn examples_are_valid_and_shown() {
        for line in FILE_EXAMPLES.lines().chain(OTHER_EXAMPLES.lines()) {
            let words = shlex::split(&format!("dfs {line}")).unwrap();
            parse::<Cli>(&words).expect(line);
            let help = parse::<Cli>(["dfs", &words[1], "--help"]).unwrap_err().to_string();
            assert!(help.contains(line), "{help}");
        }
    }
}
