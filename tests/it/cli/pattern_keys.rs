//! No command lets its user believe that it has covered a range or a prefix.

use std::collections::BTreeSet;
use std::process::Output;

use super::command_tree::arguments;
use super::ctl::text;
use super::online::InProcessNode;

const POLICIES: &str = "[policy.api]\nlimit = \"50/hour\"\n";

const PATTERNS: [&str; 3] = ["203.0.113.0/24", "crawler-*", "2001:db8::/48"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// It would store something for the key, so it is refused without `--literal`.
    Stores,
    /// It removes what this command has stored, and fails if there is nothing.
    Removes(&'static str),
    /// It works on the key as it is written, and says so.
    TakesLiterally,
}

/// Each argument that is a key, and commands in which `KEY` stands for it.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str, Effect)] = &[
    ("block KEY",           "block api KEY",                         Effect::Stores),
    ("pause KEY",           "pause api KEY 1min",                    Effect::Stores),
    ("override set KEY",    "override set api KEY --limit 9/min",    Effect::Stores),
    ("usage KEY",           "usage api KEY --set 1=5",               Effect::Stores),
    ("unblock KEY",         "unblock api KEY",                       Effect::Removes("pause api KEY 1hour")),
    ("reset KEY",           "reset api KEY",                         Effect::Removes("usage api KEY --set 1=5")),
    ("override delete KEY", "override delete api KEY --layer block", Effect::Removes("block api KEY")),
    ("check PAIRS",         "check api ordinary api KEY",            Effect::TakesLiterally),
    ("charge PAIRS",        "charge api KEY",                        Effect::TakesLiterally),
    ("reservation reserve PAIRS", "reservation reserve api KEY",     Effect::TakesLiterally),
    ("usage KEY",           "usage api KEY",                         Effect::TakesLiterally),
    ("inspect KEY",         "inspect api KEY",                       Effect::TakesLiterally),
    ("override get KEY",    "override get api KEY",                  Effect::TakesLiterally),
    ("debug slot KEY",      "debug slot --key KEY",                  Effect::TakesLiterally),
];

/// It names a field of an access log.
const NOT_A_KEY: &str = "policy replay BY";

#[test]
fn the_table_has_every_argument_that_is_a_key() {
    let keys = arguments(|argument| {
        let mut names = argument.get_value_names().unwrap_or_default().iter();
        argument.get_id() == "key" || names.any(|name| name.contains("KEY"))
    });
    let listed = COMMANDS.iter().map(|&(argument, ..)| argument);
    let listed: BTreeSet<_> = listed.chain([NOT_A_KEY]).map(str::to_owned).collect();
    let differences: Vec<_> = keys.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "{differences:#?}");
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, words: &str) {
    let printed = [text(&output.stdout), text(&output.stderr)].concat();
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(printed.contains(words), "{printed}");
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn every_command_refuses_a_range_or_says_that_it_is_one_key() {
    let node = InProcessNode::from_toml(POLICIES);
    for key in PATTERNS {
        let run = |line: &str| {
            println!("{line}, with {key}");
            node.ctl(&line.replace("KEY", key).split(' ').collect::<Vec<_>>())
        };
        let has_nothing = || {
            let usage = node.json(&["usage", "api", key]);
            let limit = &usage["limits"][0];
            usage["block"].is_null() && limit["used"] == 0 && limit["limit"] == 50
        };

        for &(_, line, effect) in COMMANDS {
            match effect {
                Effect::Stores => {
                    assert_ends(&run(line), 4, "--literal");
                    assert!(has_nothing());
                    assert_ends(&run(&format!("{line} --literal")), 0, "");
                    assert!(!has_nothing());
                }
                Effect::Removes(store) => {
                    assert_ends(&run(line), 1, "covers no other keys");
                    assert_ends(&run(&format!("{store} --literal")), 0, "");
                    assert_ends(&run(line), 0, "taken literally");
                    assert!(has_nothing());
                }
                Effect::TakesLiterally => {
                    run("override set api KEY --limit 9/min --literal");
                    assert_ends(&run(line), 0, "taken literally");
                }
            }
            run("unblock api KEY");
            run("override delete api KEY --layer permanent");
            run("reset api KEY");
        }
    }
}

#[test]
fn an_ordinary_key_needs_no_option_and_gets_no_note() {
    let node = InProcessNode::from_toml(POLICIES);
    for (index, &(_, line, _)) in COMMANDS.iter().enumerate() {
        // A network of exactly `ipv6_prefix` is one key.
        let key = format!("2001:db8:{index}::/64");
        node.json(&["override", "set", "api", &key, "--limit", "9/min"]);
        let output = node.ctl(&line.replace("KEY", &key).split(' ').collect::<Vec<_>>());
        assert_ends(&output, 0, "");
        assert!(!text(&output.stderr).contains("literally"), "{output:?}");
    }
}
