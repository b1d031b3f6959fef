// JSON in which a long number keeps its value from a read to a write.

package tombolo

import (
	"bytes"
	"encoding/json"
	"reflect"
	"strconv"
	"strings"
)

// A float64 keeps this many decimal digits of any number.
const floatDigits = 15

// unmarshalExactly is like [json.Unmarshal], but puts a [json.Number] into an interface where a float64 would round.
func unmarshalExactly(data []byte, target any) error {
	if !mayRound(data) || !json.Valid(data) {
		return json.Unmarshal(data, target)
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	err := decoder.Decode(target)
	restoreFloats(reflect.ValueOf(target), map[any]bool{})
	return err
}

// mayRound reports whether the text has a number that a float64 would round, or a string that looks like one.
func mayRound(data []byte) bool {
	for token := range bytes.FieldsFuncSeq(data, func(char rune) bool { return !isInNumber(char) }) {
		if len(token) > floatDigits || bytes.Contains(token, []byte("e-")) || bytes.Contains(token, []byte("E-")) {
			if _, isExact := exactFloat(json.Number(token)); !isExact && json.Valid(token) {
				return true
			}
		}
	}
	return false
}

func isInNumber(char rune) bool {
	return '0' <= char && char <= '9' || char == '.' || char == '-' || char == '+' || char == 'e' || char == 'E'
}

// restoreFloats replaces each [json.Number] in an interface by a float64, unless that would round it.
func restoreFloats(value reflect.Value, seenPointers map[any]bool) {
	switch value.Kind() {
	case reflect.Interface:
		if number, isNumber := value.Interface().(json.Number); !isNumber {
			restoreFloats(value.Elem(), seenPointers)
		} else if float, isExact := exactFloat(number); isExact && value.CanSet() && value.NumMethod() == 0 {
			value.Set(reflect.ValueOf(float))
		}
	case reflect.Pointer:
		pointer := value.Interface()
		if _, decodesItself := pointer.(json.Unmarshaler); !decodesItself && !seenPointers[pointer] {
			seenPointers[pointer] = true
			restoreFloats(value.Elem(), seenPointers)
		}
	case reflect.Map:
		for _, key := range value.MapKeys() {
			element := reflect.New(value.Type().Elem()).Elem()
			element.Set(value.MapIndex(key))
			restoreFloats(element, seenPointers)
			value.SetMapIndex(key, element)
		}
	case reflect.Slice, reflect.Array:
		for at := range value.Len() {
			restoreFloats(value.Index(at), seenPointers)
		}
	case reflect.Struct:
		if reflect.PointerTo(value.Type()).Implements(reflect.TypeFor[json.Unmarshaler]()) {
			return
		}
		for _, field := range reflect.VisibleFields(value.Type()) {
			if inner, err := value.FieldByIndexErr(field.Index); err == nil && field.IsExported() && field.Tag.Get("json") != "-" {
				restoreFloats(inner, seenPointers)
			}
		}
	}
}

// exactFloat reports whether the number's float64 is written with the same value.
func exactFloat(number json.Number) (float64, bool) {
	significant := func(text string) string {
		mantissa, _, _ := strings.Cut(strings.ToLower(text), "e")
		return strings.Trim(strings.Replace(mantissa, ".", "", 1), "-0")
	}
	float, err := number.Float64()
	return float, err == nil && significant(number.String()) == significant(strconv.FormatFloat(float, 'e', -1, 64))
}
