#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    bellows_ingress::fuzzing::http2_response(input);
});
