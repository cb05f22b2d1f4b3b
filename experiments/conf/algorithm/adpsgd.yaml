# AD-PSGD: chooses clock=asynchronous (virtual time), or with launch=workers clock=live (real time).
_target_: experiments.runners.protocol.adpsgd
optimizer: ${optimizer}
