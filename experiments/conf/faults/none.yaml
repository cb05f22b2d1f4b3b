# No faults are injected.
{}
