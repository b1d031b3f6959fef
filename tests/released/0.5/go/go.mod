module tombolo.example/greeter

go 1.23

require tombolo.example/tombolo v0.0.0

replace tombolo.example/tombolo => ../../../../clients/go
