package tombolo

import (
	"encoding/json"
	"testing"
)

func TestOnlyNumbersThatWouldRoundAreNotFloats(t *testing.T) {
	for text, want := range map[string]any{
		"9007199254740993":        json.Number("9007199254740993"),
		"-0.10000000000000000001": json.Number("-0.10000000000000000001"),
		"1E-400":                  json.Number("1E-400"),
		"9007199254740992":        9007199254740992.0,
		"1.2345678901234566e-07":  1.2345678901234566e-07,
		"19.900000000000000000":   19.9,
		"0":                       0.0,
	} {
		var got any
		ok(t, decode("k", []byte(text), nil, &got))
		equal(t, got, want)
	}
}

func TestLongNumbersSurviveARoundTrip(t *testing.T) {
	type embedded struct{ Extra map[string]any }
	type order struct {
		embedded
		Parent *order `json:",omitempty"`
		Items  []struct{ ID, Count any }
	}
	const text = `{"Extra":{"a":[{"id":12345678901234567890,"n":1.5}]},"Items":[{"ID":9007199254740993,"Count":2}]}`
	var got order
	got.Parent = &got
	ok(t, decode("k", []byte(text), nil, &got))
	equal(t, got.Items[0].Count, any(2.0))
	equal(t, got.Extra["a"].([]any)[0].(map[string]any)["n"], any(1.5))
	got.Parent = nil
	equal(t, string(must(json.Marshal(got))), text)
	equal(t, decode("k", []byte(text+"x"), nil, &got) != nil, true)
}

func TestExactFloatsAndTextAreDecodedOnce(t *testing.T) {
	equal(t, mayRound([]byte(`{"one-time":0.14285714285714285,"id":"123e4567-e89b-12d3-a456-426614174000","n":1e-7}`)), false)
	equal(t, mayRound([]byte(`{"a":0.14285714285714285,"b":[true,9007199254740993]}`)), true)
}
