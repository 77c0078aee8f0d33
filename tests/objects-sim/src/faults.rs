//! Pauses, kills or deposes a process right after one of its steps. So short moments are hit as often as long ones.

use std::rc::Rc;

use crate::Event;
use crate::gateway::Gateway;
use crate::plan::ms;
use crate::runtime::{self, OUTSIDE, Process};
use crate::world::{NODES, World};

pub fn after_step(world: &Rc<World>, process: Process) {
    let faults = &world.plan.faults;
    if process == OUTSIDE
        || faults.is_empty()
        || !world.strikes(world.plan.fault_one_in)
        || !process.is_alive()
    {
        return;
    }
    let fault = world.random.pick(faults);
    let service = world.services.borrow().iter().position(|service| service.process == process);
    match (service, (0..NODES).find(|node| world.gateway(*node).process == process)) {
        (Some(index), _) => strike_service(world, fault, process, index as u64 + 1),
        (_, Some(node)) => strike_gateway(world, fault, process, node),
        _ => unreachable!("a living process is a service or a gateway"),
    }
}

fn strike_service(world: &Rc<World>, fault: Event, process: Process, appointment: u64) {
    let random = &world.random;
    match fault {
        Event::ServiceKilled => {
            process.kill();
            world.replace(appointment, random.up_to(ms(50)));
            // The successor has not made a checkpoint yet.
            if world.plan.faults.contains(&Event::PowerLost) && random.one_in(2) {
                let later = Rc::clone(world);
                OUTSIDE.after(random.up_to(ms(1200)), move || lose_power(&later));
            }
        }
        Event::ServicePaused => {
            let length = random.up_to(world.plan.stall);
            process.pause(length);
            if random.one_in(2) {
                world.replace(appointment, random.up_to(length));
            }
        }
        Event::ServiceDeposed => world.replace(appointment, ms(0)),
        Event::DatabaseFull => world.full_until.set(runtime::now() + random.up_to(world.plan.think * 4)),
        Event::PowerLost => return lose_power(world),
        _ => return,
    }
    world.count(fault);
}

fn lose_power(world: &Rc<World>) {
    if !world.is_calm.get() {
        world.count(Event::PowerLost);
        world.metadata.borrow_mut().lose_power(&world.random);
        world.replace(world.appointment(), world.random.up_to(ms(300)));
    }
}

fn strike_gateway(world: &Rc<World>, fault: Event, process: Process, node: usize) {
    match fault {
        Event::GatewayKilled => {
            process.kill();
            let successor = Gateway::start(world, node);
            successor.process.pause(world.random.up_to(ms(500)));
            world.gateways.borrow_mut()[node] = successor;
        }
        Event::GatewayPaused => process.pause(world.random.up_to(world.plan.stall)),
        _ => return,
    }
    world.trace(format_args!("node {node}"));
    world.count(fault);
}
