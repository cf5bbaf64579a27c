//! Keeps the retired words out of the help, the messages, the dashboard, the plugin and the guides.
//!
//! The code, the JSON keys and the configuration files still use them; see decision 0120. A word therefore counts only
//! if it stands alone, and not in backticks, a path or a placeholder.

use super::advice::{files, is_among};
use super::reference::all_commands;
use std::path::Path;

const RETIRED: &str = "node replica metad voter epoch";
/// The second meanings that "drill" and "standby" used to have.
const MISUSED: &str =
    "restore drill, backup drill, scheduled drill, latest drill, last drill, standby metadata";
/// The terms of other products, and `metad` as the name of a program or a key.
const ALLOWED: &str = "kubernetes node, pvecm node, start metad, restart metad, try-restart metad, status metad, \
                       stop metad, edit metad, metad --backup, -u metad, --unit metad, -p metad, metad =, nbd node";
const ROOTS: &str = "README.md docs/README.md docs/guides docs/reference/behaviour.md docs/reference/conventions.md \
                     docs/reference/limits.md crates/addons/proxmox/plugin/lib crates/control crates/addons/backup/backupd crates/blockctl \
                     crates/blockd/src crates/client/src crates/metad/src crates/addons/proxmox crates/utilities";
/// Parts of the paths that are not checked. Kubernetes has nodes of its own, and the last two name a call and the program.
const EXEMPT: &str = "guides/kubernetes /testing/ /vendor/ web/types gate/admission.rs metad/src/main.rs";

/// Returns each retired word in `text`, between its neighbours.
fn relapses(text: &str) -> Vec<String> {
    let text = text.replace("\\n", " ").replace("](", " ").to_lowercase();
    let bare =
        text.split_whitespace().map(|word| word.trim_matches(|c: char| "\"'()[]*.,;:!?|\\".contains(c)));
    let words =
        Vec::from_iter([""].into_iter().chain(bare.map(|word| word.trim_end_matches("'s"))).chain([""]));
    let is_listed = |list: &str, first: &str, second: &str| {
        list.split(", ").any(|pair| pair.split_once(' ') == Some((first, second)))
    };
    let mut found = Vec::new();
    for three in words.windows(3) {
        let word = three[1].strip_suffix('s').unwrap_or(three[1]);
        if (is_among(word, RETIRED) || is_listed(MISUSED, three[0], word))
            && !is_listed(ALLOWED, three[0], word)
            && !is_listed(ALLOWED, three[1], three[2])
        {
            found.push(three.join(" "));
        }
    }
    found
}

/// Returns the string literals that are sentences or titles, and not keys.
fn messages(source: &str, is_rust: bool) -> Vec<String> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let source = source.replace("\\\\", "").replace("\\\"", "").replace("'\"'", "");
    let is_comment =
        |line: &str| ["//", "/*", "* ", "# "].into_iter().any(|mark| line.trim_start().starts_with(mark));
    let lines = Vec::from_iter(source.lines().filter(|line| !is_comment(line)));
    let code = lines.join("\n");
    let mut literals: Vec<&str> = match is_rust {
        true => code.split('"').skip(1).step_by(2).collect(),
        false => lines.iter().flat_map(|line| line.split(['"', '\'', '`']).skip(1).step_by(2)).collect(),
    };
    literals.retain(|text| text.contains(' ') || text.starts_with(char::is_uppercase));
    literals.into_iter().map(String::from).collect()
}

#[track_caller]
fn assert_none(texts: &[(String, String)]) {
    let mut found = Vec::new();
    for (place, text) in texts {
        found.extend(relapses(text).iter().map(|words| format!("{place}: {words}")));
    }
    assert!(found.is_empty(), "use the terms of docs/reference/glossary.md:\n{}", found.join("\n"));
}

#[test]
fn no_command_option_or_explanation_has_a_retired_word() {
    let mut texts = Vec::new();
    for (name, command) in all_commands() {
        let mut help = vec![command.get_about(), command.get_long_about(), command.get_after_help()];
        let mut names = name.clone();
        for arg in command.get_arguments() {
            help.extend([arg.get_help(), arg.get_long_help()]);
            names += &format!(" {arg}");
        }
        texts.push((name.clone(), names.replace(|c: char| !c.is_alphabetic(), " ")));
        texts.extend(help.into_iter().flatten().map(|text| (name.clone(), text.to_string())));
    }
    for entry in errors::ErrorCode::explanations().chain(errors::health_codes::EXPLANATIONS) {
        texts.push((entry.code.to_string(), format!("{} {}", entry.code.replace('_', " "), entry.text())));
    }
    assert_none(&texts);
}

#[test]
fn no_message_or_guide_has_a_retired_word() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut texts = Vec::new();
    for path in ROOTS.split(' ').flat_map(|dir| files(root.join(dir))) {
        let name = path.strip_prefix(&root).unwrap().display().to_string();
        let read = || std::fs::read_to_string(&path).unwrap();
        let found = match path.extension().and_then(|extension| extension.to_str()) {
            _ if EXEMPT.split(' ').any(|part| name.contains(part)) => continue,
            Some("md") => vec![read()],
            Some(language @ ("rs" | "js" | "pm")) => messages(&read(), language == "rs"),
            _ => continue,
        };
        texts.extend(found.into_iter().map(|text| (name.clone(), text)));
    }
    assert_none(&texts);
}

#[test]
fn a_retired_word_is_found_in_a_message_but_not_in_a_name() {
    let count = |source: &str| relapses(&messages(source, true).join(" ")).len();
    assert_eq!(count(r#"f("Node {node} has 2 replicas (epoch 4)", "VOTERS", "metad's restore drill")"#), 6);
    assert_eq!(count(r#"f(node, "node", "see `node` in metad.toml, and run systemctl start metad")"#), 0);
}
