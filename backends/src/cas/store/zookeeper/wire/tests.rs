use super::*;

fn create_op(path: &str) -> ZookeeperOp {
    ZookeeperOp::Create {
        path: path.to_owned(),
        data: b"{}".to_vec(),
        is_shared: false,
    }
}

#[test]
fn request_is_encoded_with_a_length_prefix() {
    let mut out = Vec::new();
    write_request(
        &mut out,
        7,
        &ZookeeperOp::GetData("/a".to_owned()),
        NodeAcl::Open,
    );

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
fn new_nodes_get_the_requested_acl() {
    for (acl, owner) in [
        (NodeAcl::Open, &b"world\0\0\0\x06anyone"[..]),
        (NodeAcl::Creator, b"auth\0\0\0\0"),
    ] {
        let mut out = Vec::new();
        write_request(&mut out, 1, &create_op("/a"), acl);
        assert!(out.windows(owner.len()).any(|part| part == owner));
    }
}

/// Encodes a `Stat` with this version, and filler in all other fields.
fn stat_bytes(version: i32) -> Vec<u8> {
    [&[1; 32][..], &version.to_be_bytes(), &[1; 32]].concat()
}

/// Returns an [`ZookeeperOp::Multi`] and the bytes of a successful reply to it.
fn multi_with_reply() -> (ZookeeperOp, Vec<u8>) {
    let write = ZookeeperOp::SetData {
        path: "/a".to_owned(),
        data: Vec::new(),
        version: 4,
    };
    let create = create_op("/a/b");

    let mut out = Vec::new();
    write_multi_header(&mut out, write.opcode());
    out.extend(stat_bytes(5));
    write_multi_header(&mut out, create.opcode());
    write_string(&mut out, "/a/b1");
    write_multi_end(&mut out);

    (ZookeeperOp::Multi(vec![write, create]), out)
}

#[test]
fn replies_are_decoded() {
    let (op, bytes) = multi_with_reply();
    assert_eq!(op.read_reply(&mut bytes.as_slice()), Ok(Ok(OpReply::Done)));

    let bytes = [vec![0, 0, 0, 1, b'x'], stat_bytes(5)].concat();
    let reply = ZookeeperOp::GetData("/a".to_owned()).read_reply(&mut bytes.as_slice());
    assert_eq!(reply, Ok(Ok(OpReply::Data(b"x".to_vec(), 5))));
}

#[test]
fn truncated_reply_is_rejected() {
    let (op, bytes) = multi_with_reply();

    // The last 9 bytes are the terminating header, which the decoder does not need.
    for end in 0..bytes.len() - 9 {
        assert_eq!(
            op.read_reply(&mut &bytes[..end]),
            Err(DecodeError),
            "{end} bytes"
        );
    }
}

#[test]
fn multi_reports_the_code_of_the_failed_operation() {
    let (op, _) = multi_with_reply();
    // An operation before the failed one has the code 0, and one after it has -2.
    for (codes, expected) in [
        ([ErrorCode::BAD_VERSION.0, -2], ErrorCode::BAD_VERSION),
        ([0, ErrorCode::NO_NODE.0], ErrorCode::NO_NODE),
    ] {
        let mut out = Vec::new();
        for code in codes {
            write_multi_header(&mut out, NO_OPCODE);
            write_int(&mut out, code);
        }
        assert_eq!(op.read_reply(&mut out.as_slice()), Ok(Err(expected)));
    }
}
