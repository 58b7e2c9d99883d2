//! The table of QUIC's close codes, which is written by hand. `tests/sdk/wire` checks the messages.

use quinn::VarInt;
use ratelimit_transport::CloseCode;

#[test]
fn the_manual_has_the_number_and_name_of_every_close_code() {
    let page = include_str!("../../../src/docs/reference/quic.md");
    let (_, section) = page.split_once("### `CloseCode`").unwrap();
    let mut rows = section
        .lines()
        .skip_while(|line| !line.starts_with("|-"))
        .skip(1)
        .take_while(|line| line.starts_with('|'));

    let numbers = (0..=u8::MAX).map(VarInt::from);
    for code in numbers.filter_map(CloseCode::from_number) {
        let expected = format!("| {} | `{code:?}` |", code.number());
        let row = rows.next().expect(&expected);
        assert!(row.starts_with(&expected), "{row} is not {expected}");
    }
    assert_eq!(rows.next(), None);
}
