// A web service that follows its configuration in Tombolo, and limits the requests of each user.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"tombolo.example/tombolo"
)

const prefix = "greeter/"

type settings struct {
	Greeting string
	PerHour  int64
}

// parse reads one JSON value for each setting. A setting without a key has its default.
func parse(values map[string][]byte) (*settings, error) {
	parsed := &settings{Greeting: "Hello", PerHour: 100}
	for name, field := range map[string]any{"greeting": &parsed.Greeting, "per_hour": &parsed.PerHour} {
		if value, exists := values[prefix+name]; exists {
			if err := json.Unmarshal(value, field); err != nil {
				return nil, fmt.Errorf("%s%s: %w", prefix, name, err)
			}
		}
	}
	return parsed, nil
}

type service struct {
	config   *tombolo.Mirror
	settings atomic.Pointer[settings]
	rates    *tombolo.Namespace
	now      func() time.Time
}

// newService returns when the service has its settings.
func newService(ctx context.Context, db *tombolo.Client) (*service, error) {
	rates, err := db.EnsureNamespace(ctx, "rates", tombolo.RuleCounter)
	if err != nil {
		return nil, err
	}
	config, err := db.Namespace("default").Mirror(ctx, tombolo.MirrorOptions{Prefix: prefix})
	if err != nil {
		return nil, err
	}
	first, err := parse(config.All())
	if err != nil {
		config.Close()
		return nil, err
	}
	s := &service{config: config, rates: rates, now: time.Now}
	s.settings.Store(first)
	return s, nil
}

// follow applies each valid configuration, until the mirror stops for good.
func (s *service) follow(ctx context.Context) error {
	for values, err := range s.config.Updates(ctx) {
		if err != nil {
			return err
		}
		if next, err := parse(values); err != nil {
			log.Printf("keeping the previous settings: %v", err)
		} else {
			s.settings.Store(next)
			log.Printf("settings: %+v", *next)
		}
	}
	return nil
}

func (s *service) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	settings, user := s.settings.Load(), strings.TrimPrefix(r.URL.Path, "/")
	key := fmt.Sprintf("%s/%d", user, s.now().Unix()/3600)
	switch count, err := s.rates.Incr(r.Context(), key, 1, tombolo.TTL(2*time.Hour)); {
	case err != nil:
		log.Print(err)
		http.Error(w, "try again later", http.StatusServiceUnavailable)
	case count > settings.PerHour:
		http.Error(w, "too many requests", http.StatusTooManyRequests)
	default:
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		fmt.Fprintf(w, "%s, %s!\n", settings.Greeting, user)
	}
}

func main() {
	var config tombolo.Config
	endpoints := flag.String("endpoints", "localhost:7101", "nodes of one region, separated by commas")
	flag.Func("region", "NAME=ENDPOINTS, once for each region, the nearest first; replaces -endpoints", func(text string) error {
		name, nodes, _ := strings.Cut(text, "=")
		config.Regions = append(config.Regions, tombolo.Region{Name: name, Endpoints: strings.Split(nodes, ",")})
		return nil
	})
	listen := flag.String("listen", "localhost:8080", "the address of this service")
	if flag.Parse(); config.Regions == nil {
		config.Endpoints = strings.Split(*endpoints, ",")
	}

	db, err := tombolo.Connect(config)
	if err != nil {
		log.Fatal(err)
	}
	ctx := context.Background()
	service, err := newService(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	go func() { log.Fatal(service.follow(ctx)) }()
	server := http.Server{Addr: *listen, Handler: service, ReadHeaderTimeout: 10 * time.Second}
	log.Fatal(server.ListenAndServe())
}
