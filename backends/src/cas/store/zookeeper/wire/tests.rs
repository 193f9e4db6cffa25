use super::*;

fn create(path: &str) -> Op {
    Op::Create {
        path: path.to_owned(),
        data: b"{}".to_vec(),
        is_common: false,
    }
}

#[test]
fn a_request_has_its_length_and_its_fields() {
    let mut out = Vec::new();
    request(&mut out, 7, &Op::GetData("/a".to_owned()), Access::Open);

    let expected = [
        &[0, 0, 0, 15][..], // packet length
        &[0, 0, 0, 7],      // xid
        &[0, 0, 0, 4],      // opcode
        &[0, 0, 0, 2],      // path length
        b"/a",              // path
        &[0],               // no watch
    ];
    assert_eq!(out, expected.concat());
}

#[test]
fn new_nodes_belong_to_the_user_that_is_logged_in() {
    for (acl, owner) in [
        (Access::Open, &b"world\0\0\0\x06anyone"[..]),
        (Access::Creator, b"auth\0\0\0\0"),
    ] {
        let mut out = Vec::new();
        request(&mut out, 1, &create("/a"), acl);
        assert!(out.windows(owner.len()).any(|part| part == owner));
    }
}

/// Encodes a `Stat` with this version, and filler in all other fields.
fn stat(version: i32) -> Vec<u8> {
    [&[1; 32][..], &version.to_be_bytes(), &[1; 32]].concat()
}

/// Returns an [`Op::Multi`] and the bytes of a successful reply to it.
fn answer() -> (Op, Vec<u8>) {
    let write = Op::SetData {
        path: "/a".to_owned(),
        data: Vec::new(),
        version: 4,
    };

    let mut out = Vec::new();
    multi_header(&mut out, 5, false);
    out.extend(stat(5));
    multi_header(&mut out, 1, false);
    text(&mut out, "/a/b1");
    multi_header(&mut out, -1, true);

    (Op::Multi(vec![write, create("/a/b")]), out)
}

#[test]
fn an_answer_is_read() {
    let (op, bytes) = answer();
    assert_eq!(op.read(&mut bytes.as_slice()), Ok(Ok(Reply::Done)));

    let bytes = [vec![0, 0, 0, 1, b'x'], stat(5)].concat();
    let reply = Op::GetData("/a".to_owned()).read(&mut bytes.as_slice());
    assert_eq!(reply, Ok(Ok(Reply::Data(b"x".to_vec(), 5))));
}

#[test]
fn an_answer_that_ends_early_is_refused() {
    let (op, bytes) = answer();

    // The last 9 bytes are the terminating header, which the decoder does not need.
    for end in 0..bytes.len() - 9 {
        assert_eq!(op.read(&mut &bytes[..end]), Err(Garbled), "{end} bytes");
    }
}

#[test]
fn the_code_of_the_operation_that_failed_counts() {
    let (op, _) = answer();
    for (codes, expected) in [([-103, -2], Code::BAD_VERSION), ([0, -101], Code::NO_NODE)] {
        let mut out = Vec::new();
        for code in codes {
            multi_header(&mut out, -1, false);
            int(&mut out, code);
        }
        assert_eq!(op.read(&mut out.as_slice()), Ok(Err(expected)));
    }
}
