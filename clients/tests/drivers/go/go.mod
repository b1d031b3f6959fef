module tombolo.example/driver

go 1.23

require tombolo.example/tombolo v0.0.0

replace tombolo.example/tombolo => ../../../go
