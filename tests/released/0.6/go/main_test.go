package main

import (
	"context"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"tombolo.example/tombolo"
)

// scripts/lib/test-go starts the node for this test.
func TestServiceFollowsItsSettings(t *testing.T) {
	ok := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	db, err := tombolo.Connect(tombolo.Config{Endpoints: []string{os.Getenv("TEST_ENDPOINT")}, Timeout: time.Minute})
	ok(err)
	defer db.Close()
	config := db.Namespace("default")
	ok(config.PutJSON(ctx, "greeter/per_hour", 1))
	ok(config.Delete(ctx, "greeter/greeting"))

	s, err := newService(ctx, db)
	ok(err)
	hour := time.Unix(rand.Int64N(1<<50), 0)
	s.now = func() time.Time { return hour }
	go s.follow(ctx)
	expect := func(want string) {
		t.Helper()
		reply := httptest.NewRecorder()
		s.ServeHTTP(reply, httptest.NewRequest(http.MethodGet, "/ada", nil))
		if got := reply.Body.String(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	expect("Hello, ada!\n")
	expect("too many requests\n")

	ok(config.PutJSON(ctx, "greeter/greeting", "Ahoy"))
	ok(config.Delete(ctx, "greeter/per_hour"))
	for *s.settings.Load() != (settings{Greeting: "Ahoy", PerHour: 100}) {
		ok(ctx.Err())
		time.Sleep(5 * time.Millisecond)
	}
	expect("Ahoy, ada!\n")

	if _, err := parse(map[string][]byte{"greeter/per_hour": []byte("many")}); err == nil {
		t.Error("an invalid setting is accepted")
	}
}
