# Read by every `make` that cargo starts in this clone (.cargo/config.toml). The crates of librdkafka and its OpenSSL
# ignore cargo's profile, and would compile with -O2 for development, too.
ifneq ($(filter rdkafka-sys:0 openssl-sys:0,$(CARGO_PKG_NAME):$(OPT_LEVEL)),)
%.o: CFLAGS += -O0 -g0
endif
