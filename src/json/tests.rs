//! Examples, limits, and seeded comparisons with the trees of `serde_json`.

use proptest::prelude::{Just, Strategy, any, prop_oneof};
use proptest::test_runner::{Config, RngSeed};
use proptest::{collection, proptest, sample};
use serde_json::{Value as Tree, json};

use crate::{
    Budget, Condition, Error, Indentation, MAX_DEPTH, Number, Operator, Path, Value, delete, merge, parse, put_array,
    rewrite, set,
};

const ROOM: usize = 1 << 20;

fn budget() -> Budget {
    Budget::new(32 << 20)
}

fn string(text: Vec<u8>) -> String {
    String::from_utf8(text).unwrap()
}

fn canonical(json: &str) -> Result<String, Error> {
    parse(json.as_bytes(), &budget()).map(string)
}

fn path(text: &str) -> Path {
    Path::parse(text.as_bytes(), &budget()).unwrap()
}

fn get(document: &str, path: &str) -> Result<String, Error> {
    let budget = budget();
    let values = Path::parse(path.as_bytes(), &budget)?.values(Value::new(document.as_bytes()), &budget)?;
    let mut out = Vec::new();
    put_array(values.iter().map(|value| value.text()), &mut out);
    Ok(string(out))
}

fn after_set(document: &str, at: &str, new: &str) -> Result<Option<String>, Error> {
    let [document, new] = [document, new].map(|text| Value::new(text.as_bytes()));
    set(document, &path(at), new, Condition::Always, ROOM, &budget()).map(|text| text.map(string))
}

fn after_delete(document: &str, at: &str) -> (usize, String) {
    let value = Value::new(document.as_bytes());
    let (count, text) = delete(value, path(at).select(value, &budget()).unwrap(), &budget()).unwrap();
    (count, text.map_or(document.to_owned(), string))
}

#[test]
fn text_is_made_canonical() {
    for (json, expected) in [
        (r#" { "b" : 1 , "a" : [ ] , "b" : { } } "#, r#"{"b":{},"a":[]}"#),
        ("[1.0,1e16,1E308,-0,0.10,2.5e-9,100e0]", "[1.0,1e16,1e308,-0.0,0.1,2.5e-9,100.0]"),
        ("[-9223372036854775808,18446744073709551615]", "[-9223372036854775808,18446744073709551615]"),
        ("18446744073709551616", "1.8446744073709552e19"),
        (r#""\u00e9\/\ud83d\ude00\u0000\u000a""#, r#""é/😀\u0000\n""#),
    ] {
        assert_eq!(canonical(json).as_deref(), Ok(expected));
    }
    for json in ["", "{", "[1,]", "1 2", "nul", "1e999", r#""\ud800""#, "{1:2}"] {
        assert!(matches!(canonical(json), Err(Error::Syntax(_))), "{json}");
    }
}

#[test]
fn depth_is_limited() {
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    assert!(canonical(&nested(MAX_DEPTH)).is_ok());
    for depth in [MAX_DEPTH + 1, 1_000_000] {
        assert!(canonical(&nested(depth)).unwrap_err().to_string().starts_with("recursion limit exceeded"));
    }
    assert!(after_set("[1]", "$[0]", &nested(MAX_DEPTH - 1)).is_ok());
    assert_eq!(after_set("[1]", "$[0]", &nested(MAX_DEPTH)), Err(Error::TooDeep));
}

#[test]
fn paths_select_values() {
    let document =
        r#"{"a":[0,1,2,3,4],"2":{"a":"x]"},"$a":1,"b c":2,"é\"":3,"o":[{"p":1,"n":"Ab1"},{"p":2.0,"q":null}]}"#;
    for (path, expected) in [
        ("$..a", r#"[[0,1,2,3,4],"x]"]"#),
        ("a[1]", "[1]"),
        (".a.[-1]", "[4]"),
        ("['b c']", "[2]"),
        ("$.2.a", r#"["x]"]"#),
        ("$.$a", "[1]"),
        ("$a", "[1]"),
        (r#"$["\u00e9\"", 'b c']"#, "[3,2]"),
        ("$.a[3,0,9,-9]", "[3,0]"),
        ("$.a[1:-1]", "[1,2,3]"),
        ("$.a[::2]", "[0,2,4]"),
        ("$.a[3:0:-2]", "[3,1]"),
        ("$.a[::-1]", "[4,3,2,1,0]"),
        ("$.a[::0]", "[]"),
        ("$.a[?(@>1&&@<4||@==0)]", "[0,2,3]"),
        ("$.a[?@ > 2 && (@ < 4 || @ == 0)]", "[3]"),
        ("$.a[*][?(@>3)]", "[4]"),
        ("$.o[?(@.p==2)].p", "[2.0]"),
        ("$.o[?(@.p==$.$a)].p", "[1]"),
        ("$.o[?(@.q)].p", "[2.0]"),
        ("$.o[?(!@.q)].p", "[1]"),
        ("$.o[?(@.q==null)].p", "[2.0]"),
        ("$.o[?(@.n!='x')].p", "[1,2.0]"),
        (r#"$.o[?(@.n=~"(?i)^ab\d")].p"#, "[1]"),
        (r#"$.o[?(@.n=~"[a-z]{1,100}")].p"#, "[1]"),
        ("$.o[?(@.n=~@.n)].p", "[1]"),
        ("$.o[?(@.n=~'(')]", "[]"),
    ] {
        assert_eq!(get(document, path).as_deref(), Ok(expected), "{path}");
    }
    for path in ["", "$.", "$..", "$[", "$[a]", "$['a]", "$.a b", "$[?(@.a==)]", "$[?(@.a]", "$[99999999999999999999]"]
    {
        assert!(matches!(get(document, path), Err(Error::PathSyntax { .. })), "{path}");
    }
}

#[test]
fn a_filter_searches_the_root_once() {
    let items = Vec::from_iter((0..20_000).map(|price| format!(r#"{{"price":{price}}}"#))).join(",");
    let document = format!(r#"{{"items":[{items}],"low":2,"high":19998}}"#);
    let budget = Budget::new(Budget::limit_for(document.len()));
    let cheap_or_dear = path("$.items[?($.low && !$.none && (@.price < $.low || @.price > $.high))].price");
    let found = cheap_or_dear.values(Value::new(document.as_bytes()), &budget).unwrap();
    assert_eq!(Vec::from_iter(found.iter().map(|value| value.text())), [&b"0"[..], b"1", b"19999"]);
}

#[test]
fn an_ordinary_expression_can_search_a_megabyte() {
    let line = format!(r#""{} Disk Full""#, "x".repeat(240));
    let document = format!("[{}]", vec![line; 200].join(","));
    // A twentieth of the document and of its limit keeps the test quick.
    let budget = Budget::new(Budget::limit_for(20 * document.len()) / 20);
    let search = path("$[?(@=~'(?i)(connection refused|out of memory|disk full)')]");
    assert_eq!(search.values(Value::new(document.as_bytes()), &budget).map(|found| found.len()), Ok(200));
}

#[test]
fn slow_expressions_are_long_but_not_refused() {
    let document = format!(r#"["{}"]"#, "x".repeat(20_000));
    let search = |expression: &str, short_steps| {
        let budget = Budget::for_command(document.len(), short_steps);
        let path = Path::parse(format!("$[?(@=~'{expression}')]").as_bytes(), &budget)?;
        path.values(Value::new(document.as_bytes()), &budget).map(|found| found.len())
    };
    assert_eq!(search("disk full", 16 << 20), Ok(0));
    for expression in ["x{60}b", "a{1000}b"] {
        assert_eq!(search(expression, 16 << 20), Err(Error::TooManySteps), "{expression}");
        assert_eq!(search(expression, usize::MAX), Ok(0), "{expression}");
    }
}

#[test]
fn expression_with_very_many_groups_is_refused() {
    let parse = |groups| {
        let path = format!("$[?(@=~'{}')]", "(a)".repeat(groups));
        Path::parse(path.as_bytes(), &Budget::new(usize::MAX)).err()
    };
    assert_eq!(
        [parse(100), parse(1000)],
        [None, Some(Error::PathLimit("has a regular expression that is too complex"))]
    );
}

#[test]
fn nested_filters_share_the_limit_on_matches() {
    let million = format!("[{}0]", "0,".repeat(999)).repeat(2);
    let nested = |levels| (0..levels).fold("$".to_owned(), |inner, _| format!("${million}[?({inner})]"));
    let select = |levels| {
        let budget = Budget::new(usize::MAX);
        Path::parse(nested(levels).as_bytes(), &budget)?.select(Value::new(b"[[[1]]]"), &budget).map(|all| all.len())
    };
    assert_eq!(select(1), Ok(1_000_000));
    assert_eq!(select(3), Err(Error::PathLimit("has too many matches in nested filters")));
}

#[test]
fn paths_of_a_command_share_the_limit_on_expressions() {
    let budget = Budget::new(usize::MAX);
    let path = format!("$[?(@=~'{}')]", "(a)".repeat(100));
    let refusal = (0..10).find_map(|_| Path::parse(path.as_bytes(), &budget).err());
    assert_eq!(refusal, Some(Error::PathLimit("has too many complex regular expressions")));
    let budget = Budget::new(usize::MAX);
    assert!((0..1000).all(|_| Path::parse(b"$[?(@=~'^(disk|link) full$')]", &budget).is_ok()));
}

#[test]
fn expensive_paths_are_refused() {
    let deep = "[".repeat(100) + &"]".repeat(100);
    let small = Budget::new(1 << 20);
    let filters = format!("${}{}", "..[?@".repeat(20), "]".repeat(20));
    assert_eq!(path(&filters).select(Value::new(deep.as_bytes()), &small).unwrap_err(), Error::TooManySteps);
    for path in [
        format!("${}", "[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,0]".repeat(10)),
        format!("$[?{}@]", "(".repeat(30_000)),
        format!("$[?{}@]", "!".repeat(30_000)),
        format!("${}", "[?@".repeat(10_000)),
        format!("$.{}", "a".repeat(70_000)),
        "$[?@=~'(a{1000}){1000}']".to_owned(),
    ] {
        assert!(get(&deep, &path).unwrap_err().is_limit(), "{}", &path[..20]);
    }
}

#[test]
fn set_replaces_or_adds() {
    let document = r#"{"a":{"a":1},"b":[],"c":{}}"#;
    for (path, expected) in [
        ("$..a", Ok(Some(r#"{"a":7,"b":[],"c":{}}"#))),
        ("$.a.x", Ok(Some(r#"{"a":{"a":1,"x":7},"b":[],"c":{}}"#))),
        ("c.x", Ok(Some(r#"{"a":{"a":1},"b":[],"c":{"x":7}}"#))),
        ("$.x.y", Ok(None)),
        ("$.b.y", Ok(None)),
        ("$.b[0]", Err(Error::NoElement)),
        ("$.*.x", Err(Error::NotStatic)),
    ] {
        assert_eq!(after_set(document, path, "7"), expected.map(|text| text.map(str::to_owned)), "{path}");
    }
    let long = format!("\"{}\"", "x".repeat(ROOM / 2));
    assert_eq!(after_set("[1,2,3]", "$[*]", &long), Err(Error::TooLarge(ROOM)));
}

#[test]
fn nested_and_repeated_targets_are_all_edited() {
    let document = Value::new(b"[[[1]],2]");
    let mut targets = path("$..[0]").values(document, &budget()).unwrap();
    targets.push(targets[0]);
    let edited = rewrite(document, &targets, ROOM, &budget(), |index, old, out| {
        put_array([old.text(), index.to_string().as_bytes()], out);
        Ok::<_, Error>(true)
    });
    assert_eq!(string(edited.unwrap().unwrap()), "[[[[[[[1,2]],1]],0],3],2]");
}

#[test]
fn delete_counts_outermost_values_and_moves_the_last_member() {
    assert_eq!(after_delete(r#"{"a":{"a":1},"b":{"a":2},"c":3}"#, "$..a"), (2, r#"{"c":3,"b":{}}"#.to_owned()));
    assert_eq!(after_delete("[0,1,2,3]", "$[3,0,0]"), (2, "[1,2]".to_owned()));
}

#[test]
fn arithmetic_keeps_integers_and_refuses_overflow() {
    use Number::{Double, Integer};
    assert_eq!(Integer(2).apply(Operator::Power, Integer(10)), Ok(Integer(1024)));
    assert_eq!(Integer(2).apply(Operator::Power, Integer(-1)), Ok(Double(0.5)));
    assert_eq!(Integer(2).apply(Operator::Multiply, Double(2.0)), Ok(Double(4.0)));
    assert_eq!(Integer(i64::MAX).apply(Operator::Add, Integer(1)), Err(Error::Overflow));
    assert_eq!(Double(1e308).apply(Operator::Multiply, Integer(10)), Err(Error::NotFinite));
}

fn trees() -> impl Strategy<Value = Tree> {
    let name = || sample::select(vec!["a", "b", "c", "", "\"", "\\", "],{", "é\n"]);
    let leaf = prop_oneof![
        Just(Tree::Null),
        any::<bool>().prop_map(Tree::from),
        any::<i64>().prop_map(Tree::from),
        any::<u64>().prop_map(|bits| Tree::from(f64::from_bits(bits))),
        name().prop_map(Tree::from),
    ];
    leaf.prop_recursive(4, 40, 5, move |child| {
        prop_oneof![
            collection::vec(child.clone(), 0..5).prop_map(Tree::from),
            collection::vec((name(), child), 0..5).prop_map(Tree::from_iter),
        ]
    })
}

fn tree(text: &str) -> Tree {
    serde_json::from_str(text).unwrap()
}

fn children(tree: &Tree) -> Vec<&Tree> {
    tree.as_array().into_iter().flatten().chain(tree.as_object().into_iter().flat_map(|it| it.values())).collect()
}

fn members_named_a(tree: &Tree) -> Vec<Tree> {
    tree.get("a").cloned().into_iter().chain(children(tree).into_iter().flat_map(members_named_a)).collect()
}

fn without_a(tree: &Tree) -> Tree {
    match tree {
        Tree::Array(elements) => elements.iter().map(without_a).collect(),
        Tree::Object(members) => {
            members.iter().filter(|(name, _)| *name != "a").map(|(name, it)| (name.clone(), without_a(it))).collect()
        }
        leaf => leaf.clone(),
    }
}

fn patched(old: &Tree, patch: &Tree) -> Tree {
    let Some(patch) = patch.as_object() else { return patch.clone() };
    let mut members = old.as_object().cloned().unwrap_or_default();
    for (name, value) in patch {
        let old = members.remove(name).unwrap_or_default();
        if !value.is_null() {
            members.insert(name.clone(), patched(&old, value));
        }
    }
    members.into()
}

fn path_texts() -> impl Strategy<Value = String> {
    let tokens =
        "$ @ . .. .a ..a .* [*] [0] [-1,0] [ ] [?( )] ( ) ! && || == < =~ 1 -9223372036854775808 : , ' \" \\ \\u é";
    collection::vec(sample::select(tokens.split(' ').collect::<Vec<_>>()), 0..7).prop_map(|tokens| tokens.concat())
}

proptest! {
    #![proptest_config(Config { cases: 1000, rng_seed: RngSeed::Fixed(1), ..Config::default() })]

    #[test]
    fn parsing_and_indenting_keep_the_value(document in trees()) {
        let pretty = serde_json::to_string_pretty(&document).unwrap();
        let text = canonical(&pretty).unwrap();
        assert_eq!(tree(&text), document);
        assert_eq!(canonical(&text).unwrap(), text);
        let indentation = Indentation { indent: b"  ", newline: b"\n", space: b" " };
        let indented = string(indentation.apply(text.as_bytes(), ROOM, &budget()).unwrap());
        assert_eq!(indented, pretty.replace("e+", "e"));
    }

    #[test]
    fn searches_and_edits_agree_with_trees(document in trees(), patch in trees()) {
        let [text, patch_text] = [&document, &patch].map(|tree| canonical(&tree.to_string()).unwrap());
        assert_eq!(tree(&get(&text, "$.*").unwrap()), json!(children(&document)));
        assert_eq!(tree(&get(&text, "$..a").unwrap()), json!(members_named_a(&document)));
        let (_, rest) = after_delete(&text, "$..a");
        assert_eq!(tree(&rest), without_a(&document));
        let sorted = canonical(&tree(&rest).to_string()).unwrap();
        assert!(Value::new(rest.as_bytes()).equals(Value::new(sorted.as_bytes()), &budget()));
        let [value, patch_value] = [&text, &patch_text].map(|text| Value::new(text.as_bytes()));
        assert_eq!(value.equals(patch_value, &budget()), document == patch);
        let merged = merge(value, &path("$"), patch_value, ROOM, &budget()).unwrap().unwrap();
        assert_eq!(tree(&string(merged)), patched(&document, &patch));
    }

    #[test]
    fn edits_at_any_path_leave_canonical_text(document in trees(), paths in collection::vec(path_texts(), 30)) {
        let text = canonical(&document.to_string()).unwrap();
        for path in paths.iter().filter(|path| get(&text, path).is_ok() && !matches!(path.trim(), "$" | ".")) {
            let (_, deleted) = after_delete(&text, path);
            for edited in after_set(&text, path, "[{}]").ok().flatten().into_iter().chain([deleted]) {
                assert_eq!(canonical(&edited).unwrap(), edited, "{path}");
            }
        }
    }

    #[test]
    fn damaged_text_causes_no_panic(bytes in collection::vec(sample::select(&b"[]{}\",:\\a1\xff"[..]), 0..24)) {
        drop(parse(&bytes, &budget()));
        drop(Indentation::default().apply(&bytes, ROOM, &budget()));
        let document = Value::new(&bytes);
        for path in ["$..*", "$..[?@==$]", "$..[-1]"].map(path) {
            drop(delete(document, path.select(document, &budget()).unwrap(), &budget()));
        }
    }
}
