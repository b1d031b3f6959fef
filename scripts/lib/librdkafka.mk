# Read by every `make` that cargo starts in this clone (.cargo/config.toml). The crate rdkafka-sys ignores cargo's
# profile, and would compile librdkafka with -O2 -g for development, too.
ifeq ($(CARGO_PKG_NAME) $(OPT_LEVEL),rdkafka-sys 0)
%.o: CFLAGS += -O0 -g0
endif
