//! The commands, flags, choices and defaults of the program `handover`, as its help lists them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::fixtures;

fn help(program: &Path, command: Option<&str>) -> String {
    let output = Command::new(program).args(command).arg("-h").output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The text between `[label: ` and `]`.
fn bracket<'a>(entry: &'a str, label: &str) -> Option<&'a str> {
    entry.split_once(&format!("[{label}: "))?.1.split(']').next()
}

/// A line for each fact, such as `tasks --sort = kind`.
fn facts(program: &Path) -> BTreeSet<String> {
    let overview = help(program, None);
    let commands = overview.lines().skip_while(|line| *line != "Commands:").skip(1);
    let commands = commands.map_while(|line| line.split_whitespace().next());
    let mut facts = BTreeSet::new();
    for command in commands.filter(|command| *command != "help") {
        facts.insert(command.to_owned());
        let help = help(program, Some(command));
        // A long entry continues on a line of its own.
        for entry in help.replace("\n        ", " ").lines().map(str::trim) {
            if !entry.starts_with(['-', '<', '[']) {
                continue;
            }
            let words: Vec<&str> = entry.split_whitespace().collect();
            let flags = words.iter().take_while(|word| word.starts_with('-'));
            let flags: Vec<&str> = flags.map(|flag| flag.trim_end_matches(',')).collect();
            facts.extend(flags.iter().map(|flag| format!("{command} {flag}")));
            let of = format!("{command} {}", flags.last().unwrap_or(&"ARGUMENT"));
            let choices =
                bracket(entry, "possible values").into_iter().flat_map(|it| it.split(", "));
            facts.extend(choices.map(|choice| format!("{of} = {choice}")));
            // A default with a space is a sentence, which may be reworded.
            let default = bracket(entry, "default").filter(|default| !default.contains(' '));
            facts.extend(default.map(|default| format!("{of} defaults to {default}")));
        }
    }
    facts
}

pub fn record(program: &Path, name: &str) {
    fixtures::write(name, facts(program).into_iter().map(|fact| fact + "\n").collect::<String>());
}

pub fn all_are_kept(release: &str, program: &Path) {
    let (today, recorded) = (facts(program), fixtures::read(&format!("{release}/flags")));
    let missing: Vec<&str> = recorded.lines().filter(|fact| !today.contains(*fact)).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}
