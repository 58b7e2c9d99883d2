//! The parser must give the same result however its input is split, and accept arbitrary bytes
//! without panicking.

use proptest::collection::vec;
use proptest::prelude::*;

use super::command;
use crate::resp::codec::{
    MAX_ARGUMENTS, MAX_BULK_BYTES, MAX_COMMAND_BYTES, MAX_INLINE_BYTES, ParseError, Parser,
};

type Commands = (Vec<Vec<Vec<u8>>>, Result<usize, ParseError>);

/// Feeds `bytes` to a parser in chunks of the given lengths, followed by the rest. Returns the
/// commands, and either the number of leftover bytes or the error.
fn commands(bytes: &[u8], chunks: &[usize]) -> Commands {
    let mut parser = Parser::default();
    let mut buffer = Vec::new();
    let mut all = Vec::new();
    let mut unsent = bytes;
    for length in chunks.iter().copied().chain([usize::MAX]) {
        let (chunk, rest) = unsent.split_at(length.min(unsent.len()));
        unsent = rest;
        buffer.extend_from_slice(chunk);
        loop {
            match parser.next(&mut buffer) {
                Ok(Some(used)) => {
                    assert!(used > 0 && used <= buffer.len());
                    let words = parser.arguments().iter().cloned();
                    all.push(words.map(|range| buffer[range].to_vec()).collect());
                    buffer.drain(..used);
                }
                Ok(None) => break,
                Err(error) => return (all, Err(error)),
            }
        }
        assert!(
            buffer.len() <= MAX_COMMAND_BYTES + chunk.len(),
            "buffered input is unbounded"
        );
    }
    let leftover = buffer.len();
    (all, Ok(leftover))
}

fn words(words: &[&str]) -> Vec<Vec<u8>> {
    words.iter().map(|word| word.as_bytes().to_vec()).collect()
}

#[test]
fn arrays_and_inline_commands_are_parsed() {
    let cases: [(&[u8], &[&[&str]]); 13] = [
        (b"*1\r\n$4\r\nPING\r\n", &[&["PING"]]),
        (b"*2\r\n$4\r\nECHO\r\n$0\r\n\r\n", &[&["ECHO", ""]]),
        (b"*2\r\n$4\r\nECHO\r\n$2\r\n\r\n\r\n", &[&["ECHO", "\r\n"]]),
        (b"*0\r\n*-1\r\n\r\n \n", &[&[], &[], &[], &[]]),
        (b"PING\r\nPING\n", &[&["PING"], &["PING"]]),
        (b"  a\t b  \r\n", &[&["a", "b"]]),
        (b"a \"b c\" 'd e'\n", &[&["a", "b c", "d e"]]),
        (
            b"\"\\n\\r\\t\\b\\a\\\\\\\"\\q\"\n",
            &[&["\n\r\t\u{8}\u{7}\\\"q"]],
        ),
        (b"\"\\x41\\x4\\xg\"\n", &[&["Ax4xg"]]),
        (b"'\\n\\''\n", &[&["\\n'"]]),
        (b"a\"b\" \"\"\n", &[&["ab", ""]]),
        (b"a'b'\n", &[&["ab"]]),
        (b"x*1\r\n", &[&["x*1"]]),
    ];
    for (input, expected) in cases {
        let expected: Vec<_> = expected.iter().map(|command| words(command)).collect();
        assert_eq!(
            commands(input, &[]),
            (expected, Ok(0)),
            "{}",
            input.escape_ascii()
        );
    }
}

#[test]
fn invalid_input_gives_the_matching_error() {
    let long_bulk = format!("*1\r\n${}\r\n", MAX_BULK_BYTES + 1);
    let many = format!("*{}\r\n", MAX_ARGUMENTS + 1);
    let long_line = "x".repeat(MAX_INLINE_BYTES + 1);
    let long_line_with_end = format!("{long_line}\r\n");
    let words = "a ".repeat(MAX_ARGUMENTS + 1) + "\n";
    let long_word = "x".repeat(MAX_BULK_BYTES);
    let two_long = command(&[long_word.as_str(); 2]);
    let cases: [(&[u8], ParseError); 19] = [
        (b"*x\r\n", ParseError::BadArrayLength),
        (b"*-2\r\n", ParseError::BadArrayLength),
        (b"*+1\r\n", ParseError::BadArrayLength),
        (b"*\r\n", ParseError::BadArrayLength),
        (b"*1\n", ParseError::BadArrayLength),
        (b"*99999999999999999999\r\n", ParseError::BadArrayLength),
        (b"*0000000000000000000000000000", ParseError::BadArrayLength),
        (many.as_bytes(), ParseError::BadArrayLength),
        (words.as_bytes(), ParseError::BadArrayLength),
        (b"*1\r\n:1\r\n", ParseError::ExpectedBulk),
        (b"*1\r\n$-1\r\n", ParseError::BadBulkLength),
        (b"*1\r\n$x\r\n", ParseError::BadBulkLength),
        (long_bulk.as_bytes(), ParseError::BadBulkLength),
        (b"*1\r\n$1\r\nab\r\n", ParseError::ExpectedCrlf),
        (b"*1\r\n$1\r\na\rx", ParseError::ExpectedCrlf),
        (&two_long, ParseError::TooLong),
        (long_line.as_bytes(), ParseError::InlineTooLong),
        (long_line_with_end.as_bytes(), ParseError::InlineTooLong),
        (b"a \"b\n", ParseError::UnbalancedQuotes),
    ];
    for (input, expected) in cases {
        let (before, end) = commands(input, &[]);
        let start = input.get(..40).unwrap_or(input);
        assert_eq!(
            (before.len(), end),
            (0, Err(expected)),
            "{}",
            start.escape_ascii()
        );
        // Feeding one byte at a time gives the same error.
        let bytes = vec![1; input.len().min(300)];
        assert_eq!(commands(input, &bytes).1, Err(expected));
    }
    assert_eq!(
        commands(b"\"a\"b\n", &[]).1,
        Err(ParseError::UnbalancedQuotes)
    );
}

#[test]
fn input_at_the_limits_is_accepted() {
    let longest = "x".repeat(MAX_BULK_BYTES);
    let long = command(&["ECHO", &longest]);
    assert_eq!(
        commands(&long, &[1000; 100]).0,
        [words(&["ECHO", &longest])]
    );
    let most = command(&["a"; MAX_ARGUMENTS]);
    assert_eq!(commands(&most, &[7]).0[0].len(), MAX_ARGUMENTS);
    let line = "x".repeat(MAX_INLINE_BYTES) + "\n";
    assert_eq!(commands(line.as_bytes(), &[MAX_INLINE_BYTES]).0[0].len(), 1);
}

/// Generates command-like input, some of it malformed.
fn command_like_input() -> impl Strategy<Value = Vec<u8>> {
    let word = "[a-z\"'\\\\ \r\n]{0,6}";
    let chunk = prop_oneof![
        vec(word, 0..4).prop_map(|words| {
            let words: Vec<_> = words.iter().map(String::as_str).collect();
            command(&words)
        }),
        "[a-z\"'\\\\x4 ]{0,8}\r?\n".prop_map(String::into_bytes),
        "[*$:]-?[0-9]{0,3}\r?\n?".prop_map(String::into_bytes),
    ];
    vec(chunk, 0..8).prop_map(|chunks| chunks.concat())
}

proptest! {
    #[test]
    fn any_split_gives_the_same_commands(
        bytes in prop_oneof![command_like_input(), vec(any::<u8>(), 0..64)],
        chunks in vec(0_usize..9, 0..60),
    ) {
        prop_assert_eq!(commands(&bytes, &chunks), commands(&bytes, &[]));
    }

    #[test]
    fn encoded_commands_round_trip(sent in vec(vec("\\PC{0,9}", 1..5), 0..5)) {
        let mut bytes = Vec::new();
        for words in &sent {
            bytes.extend(command(&words.iter().map(String::as_str).collect::<Vec<_>>()));
        }
        let expected: Vec<Vec<Vec<u8>>> = sent
            .into_iter()
            .map(|words| words.into_iter().map(String::into_bytes).collect())
            .collect();
        prop_assert_eq!(commands(&bytes, &[3, 1, 4, 1, 5]), (expected, Ok(0)));
    }
}
