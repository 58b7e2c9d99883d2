//! The fuzz target for the command parser.

use super::codec::{ParseError, Parser, write_array, write_bulk};

type Command = Vec<Vec<u8>>;

/// Asserts that `stream` gives the same commands however it is split into reads, and that each
/// command is unchanged by encoding and parsing it.
pub fn fuzz_resp(stream: &[u8]) {
    let commands = read_commands(stream, usize::MAX);
    for chunk_bytes in [1, 7] {
        assert_eq!(read_commands(stream, chunk_bytes), commands);
    }

    for command in commands.into_iter().flatten() {
        let mut encoded = Vec::new();
        write_array(&mut encoded, command.len());
        for argument in &command {
            write_bulk(&mut encoded, argument);
        }
        assert_eq!(read_commands(&encoded, usize::MAX), [Ok(command)]);
    }
}

/// The commands of a stream that arrives in chunks, up to and including the first error.
fn read_commands(stream: &[u8], chunk_bytes: usize) -> Vec<Result<Command, ParseError>> {
    let mut parser = Parser::default();
    let mut input = Vec::new();
    let mut commands = Vec::new();
    for chunk in stream.chunks(chunk_bytes) {
        input.extend_from_slice(chunk);
        loop {
            match parser.next(&mut input) {
                Ok(Some(length)) => {
                    let command = parser
                        .arguments()
                        .iter()
                        .map(|range| input[range.clone()].to_vec())
                        .collect();
                    commands.push(Ok(command));
                    input.drain(..length);
                }
                Ok(None) => break,
                Err(error) => {
                    commands.push(Err(error));
                    return commands;
                }
            }
        }
    }
    commands
}
