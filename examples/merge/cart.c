// Merges shopping carts: keeps every article, with its highest quantity.
//
//   {"apple":2,"pear":1} and {"apple":1,"plum":3} become {"apple":2,"pear":1,"plum":3}
//
// A cart is a JSON object of whole numbers that are not negative; the function declines anything
// else, and more than 500 articles. The result is sorted by name, so it does not depend on the order
// of the carts, and merging it again changes nothing. An article that one region has removed returns
// if another has kept it.
//
//   clang --target=wasm32 -O2 -nostdlib -Wl,--no-entry -o cart.wasm cart.c
//
// See docs/develop/merge-functions.md, and docs/reference/merge-functions.md for the interface.

#include <stdbool.h>
#include <stdint.h>

// The interface, which is the same for every function.

struct value {
    const uint8_t *data;
    uint32_t len;
    const uint8_t *region;
    uint32_t region_len;
    uint64_t time_ms;
};

#define CANNOT_MERGE (-1)
#define DELETE (-2)
#define PAGE 65536

// Each call has a fresh instance, so nothing needs to be freed.
__attribute__((export_name("alloc"))) void *alloc(uint32_t bytes) {
    return (void *)(__builtin_wasm_memory_grow(0, bytes / PAGE + 1) * PAGE);
}

static int64_t result(const uint8_t *data, uint32_t len) {
    return (int64_t)(uintptr_t)data << 32 | len;
}

// Carts.

#define ARTICLES_MAX 500

// A part of a value.
struct text {
    const uint8_t *at, *end;
};

// The name includes its quotes and escapes. The quantity is a sequence of digits.
struct article {
    struct text name, quantity;
};

// In order of arrival; `sorted` has their indexes in order of their names.
static struct article articles[ARTICLES_MAX];
static uint16_t sorted[ARTICLES_MAX];
static uint32_t article_count;

static int32_t length(struct text text) { return text.end - text.at; }

static int32_t compare(struct text a, struct text b) {
    for (; a.at < a.end && b.at < b.end; a.at++, b.at++) {
        if (*a.at != *b.at) return *a.at - *b.at;
    }
    return length(a) - length(b);
}

static bool is_more(struct text a, struct text b) {
    return length(a) == length(b) ? compare(a, b) > 0 : length(a) > length(b);
}

// Adds an article, or raises its quantity. Fails if the cart is full.
static bool add(const struct article *article) {
    uint32_t low = 0, high = article_count;
    while (low < high) {
        uint32_t middle = (low + high) / 2;
        struct article *known = &articles[sorted[middle]];
        int32_t order = compare(article->name, known->name);
        if (order == 0) {
            if (is_more(article->quantity, known->quantity)) known->quantity = article->quantity;
            return true;
        }
        if (order < 0) high = middle;
        else low = middle + 1;
    }
    if (article_count == ARTICLES_MAX) return false;
    for (uint32_t i = article_count; i > low; i--) sorted[i] = sorted[i - 1];
    sorted[low] = article_count;
    articles[article_count++] = *article;
    return true;
}

static void skip_space(struct text *in) {
    while (in->at < in->end &&
           (*in->at == ' ' || *in->at == '\t' || *in->at == '\n' || *in->at == '\r')) {
        in->at++;
    }
}

// Consumes white space, and then the character if it is next.
static bool take(struct text *in, uint8_t character) {
    skip_space(in);
    if (in->at == in->end || *in->at != character) return false;
    in->at++;
    return true;
}

static bool read_name(struct text *in, struct text *name) {
    if (!take(in, '"')) return false;
    name->at = in->at - 1;
    while (in->at < in->end && *in->at != '"') in->at += *in->at == '\\' ? 2 : 1;
    if (in->at >= in->end) return false;
    name->end = ++in->at;
    return true;
}

static bool read_quantity(struct text *in, struct text *quantity) {
    skip_space(in);
    quantity->at = in->at;
    while (in->at < in->end && *in->at >= '0' && *in->at <= '9') in->at++;
    quantity->end = in->at;
    return length(*quantity) == 1 || (length(*quantity) > 1 && *quantity->at != '0');
}

static bool read_cart(struct text in) {
    if (!take(&in, '{')) return false;
    if (!take(&in, '}')) {
        do {
            struct article article;
            if (!read_name(&in, &article.name) || !take(&in, ':') ||
                !read_quantity(&in, &article.quantity) || !add(&article)) {
                return false;
            }
        } while (take(&in, ','));
        if (!take(&in, '}')) return false;
    }
    skip_space(&in);
    return in.at == in.end;
}

static uint8_t *append(uint8_t *out, struct text text) {
    while (text.at < text.end) *out++ = *text.at++;
    return out;
}

__attribute__((export_name("merge"))) int64_t merge(const uint8_t *key, uint32_t key_len,
                                                    const struct value *values, uint32_t count) {
    (void)key, (void)key_len;
    uint32_t bytes = 0;
    for (uint32_t i = 0; i < count; i++) {
        const struct value *cart = &values[i];
        if (!read_cart((struct text){cart->data, cart->data + cart->len})) return CANNOT_MERGE;
        bytes += cart->len;
    }
    if (article_count == 0) return DELETE;

    // The result is never longer than all carts together.
    uint8_t *start = alloc(bytes), *out = start;
    for (uint32_t i = 0; i < article_count; i++) {
        *out++ = i == 0 ? '{' : ',';
        out = append(out, articles[sorted[i]].name);
        *out++ = ':';
        out = append(out, articles[sorted[i]].quantity);
    }
    *out++ = '}';
    return result(start, out - start);
}
